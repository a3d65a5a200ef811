//! Follows the tutorial: runs its `sh` blocks and writes its `toml` blocks, on hosts with their own
//! names, files and `/run`. Also checks the outcomes that the pages promise.

mod single_host;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use mesh_tests::backends::nginx;
use mesh_tests::net::{Host, Net};
use mesh_tests::notify::Notify;
use mesh_tests::process::{CommandOutput, Process, binary, output};
use mesh_tests::{Needs, eventually, has, within};

const NEEDS: &[Needs] = &[
    Needs::Root,
    Needs::Program("ip"),
    Needs::Program("nsenter"),
    Needs::Program("unshare"),
    Needs::Program("curl"),
    Needs::Program("nginx"),
];
const NAMES: [&str; 4] = ["ctl-1", "ctl-2", "ctl-3", "web-1"];
/// A timeout longer than any step in the README should take.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);

/// How to execute a code block of the README, in document order.
enum Step {
    /// Run on one host.
    Type(&'static str),
    /// Run on the first host, and then on the others with their name substituted for it.
    Each(&'static [&'static str]),
    /// Write to a file on a host. The text before the block names both.
    File(&'static str, &'static str),
}

#[test]
fn readme_quick_start_works_as_written() {
    if !has(NEEDS) {
        return;
    }
    let _turn = crate::acquire_slot();
    let two = tutorial("two-hosts") + &tutorial("first-policy");
    let three = tutorial("three-servers");
    let Some(units) = Units::make("readme") else { return };
    let mut lab = Lab::new(units);
    let orders = lab.home.path().join("orders");
    fs::create_dir(&orders).unwrap();
    let _orders = nginx(&lab.at("ctl-1").host, &orders, "orders", 8081);

    lab.follow(
        &two,
        &[
            Step::Type("ctl-1"),
            Step::Type("ctl-1"),
            Step::Each(&["ctl-1", "web-1"]),
            Step::File("ctl-1", "/etc/mesh/services.d/orders.toml"),
            Step::File("web-1", "/etc/mesh/services.d/web.toml"),
            Step::File("ctl-1", "policy/orders.toml"),
            Step::Type("ctl-1"),
            Step::Type("ctl-1"),
            Step::Type("web-1"),
            Step::Type("web-1"),
            Step::Type("web-1"),
        ],
    );
    lab.only_web_gets_through();
    lab.node_answers_without_a_token();

    lab.follow(&three, &[Step::Each(&["ctl-2", "ctl-3"]), Step::Each(&["ctl-2", "ctl-3"])]);
    lab.any_server_may_be_lost();
}

/// Hosts with private file systems, and their processes.
struct Lab {
    machines: Vec<Machine>,
    units: Units,
    home: tempfile::TempDir,
    _net: Net,
}

impl Lab {
    fn new(units: Units) -> Self {
        let net = Net::new(&NAMES);
        let home = tempfile::tempdir().unwrap();
        let boot = |name: &str| {
            let hosts = home.path().join(format!("{name}.hosts"));
            fs::write(&hosts, hosts_file(&net, name)).unwrap();
            Machine::boot(net.host(name), home.path(), &hosts, &units.root)
        };
        let machines = NAMES.map(boot).into();
        Self { machines, units, home, _net: net }
    }

    fn at(&self, name: &str) -> &Machine {
        self.machines.iter().find(|machine| machine.host.name == name).unwrap()
    }

    fn at_mut(&mut self, name: &str) -> &mut Machine {
        self.machines.iter_mut().find(|machine| machine.host.name == name).unwrap()
    }

    /// Executes the code blocks of `part` in order.
    fn follow(&mut self, part: &str, steps: &[Step]) {
        let blocks = blocks(part);
        let page: Vec<&str> = blocks.iter().map(|(_, block)| block.as_str()).collect();
        assert_eq!(
            blocks.len(),
            steps.len(),
            "the README has an unexpected number of blocks: {page:#?}"
        );
        for (step, (before, block)) in steps.iter().zip(&blocks) {
            match step {
                Step::Type(host) => self.run_block(host, block),
                Step::Each(hosts) => {
                    for host in *hosts {
                        self.run_block_as(hosts[0], host, block);
                    }
                }
                Step::File(host, file) => {
                    let named = before.contains(&format!("`{host}`"))
                        && block.starts_with(&format!("# {file}\n"));
                    assert!(named, "{file} on {host} is not what the page says: {before}");
                    self.at(host).write(file, block);
                }
            }
        }
    }

    /// Runs the block written for `first` on `host`, substituting its name. Tokens are created on
    /// the host with the admin token.
    fn run_block_as(&mut self, first: &str, host: &str, block: &str) {
        if block.starts_with("mesh server add") {
            return self.run_block("ctl-1", &block.replace(first, host));
        }
        let file = format!("/root/{host}.token");
        if host != "ctl-1" {
            let token = fs::read(self.at("ctl-1").path(&file)).unwrap();
            fs::write(self.at(host).path(&file), token).unwrap();
        }
        // The name of the server being joined is not substituted.
        let own = block.replace(&format!("/root/{first}.token"), &file);
        let own = if first == "ctl-1" { own } else { own.replace(first, host) };
        self.run_block(host, &own);
    }

    fn run_block(&mut self, host: &str, block: &str) {
        for line in block.lines() {
            let (command, comment) = line.split_once('#').unwrap_or((line, ""));
            self.at_mut(host).run_line(command.trim(), comment);
        }
    }

    /// Checks the README's claims: web may GET and nothing else, and other callers are denied.
    fn only_web_gets_through(&self) {
        let code = |who: &str, method: &str| {
            let ran = self.call(who, &["-X", method, "http://127.0.0.1:9001/v2/x"]);
            let code = ran.stdout.lines().last().map(str::to_owned);
            if code.as_deref().is_none_or(|code| code.starts_with('5')) {
                println!("{who}, {method}: {ran:?}");
            }
            code
        };
        assert_eq!(code("web.service", "GET").as_deref(), Some("200"));
        assert_eq!(code("web.service", "POST").as_deref(), Some("403"));
        assert_eq!(code("other.service", "GET").as_deref(), Some("403"));
    }

    /// web-1 has no API token, so the CLI there asks the agent, which keeps to its own services.
    fn node_answers_without_a_token(&self) {
        let web = self.at("web-1");
        web.until("mesh services | grep -E '^orders +http +1/1 +calls it'", 0, STEP_TIMEOUT);
        web.shell("mesh status").bad(2, "this host, web-1, runs agent");
        web.shell(r#"mesh status -o json | grep '"node": "web-1"'"#).good();
        web.shell("mesh why web db").bad(1, "neither hosts nor calls db");
        web.shell("mesh why batch orders").bad(1, "hosts neither the caller nor orders");
        let log = self.at("ctl-1").shell("mesh policy log").good().stdout;
        assert!(log.contains("the first admin token (token:"), "{log}");
    }

    /// Runs curl on web-1 inside a unit. The last line of output is the status.
    fn call(&self, unit: &str, args: &[&str]) -> CommandOutput {
        let mut command = Command::new("sh");
        command.args(["-c", "echo $$ > \"$0\"/cgroup.procs && exec \"$@\""]);
        command.arg(self.units.unit(unit));
        let curl = self.at("web-1").host.command("curl");
        command.arg(curl.get_program()).args(curl.get_args());
        command.args(["-s", "-w", "\n%{http_code}", "--max-time", "5"]).args(args);
        output(command, Duration::from_secs(10))
    }

    /// Stops each server in turn. Agents must move to another server, and writes must still
    /// succeed.
    fn any_server_may_be_lost(&mut self) {
        // cli.toml names only ctl-1, so the CLI must learn the other servers.
        let (well, write) = ("mesh status", "mesh token create --role metrics");
        self.at("ctl-1").until(well, 0, STEP_TIMEOUT);
        let votes = "test 3 = \"$(mesh server list | grep -cE '^[^ ]+ +(leader|voter) ')\"";
        self.at("ctl-1").until(votes, 0, STEP_TIMEOUT);
        self.at("ctl-1").until(
            "mesh node list && grep ctl-3 /etc/mesh/cli.servers.json",
            0,
            STEP_TIMEOUT,
        );
        for lost in ["ctl-1", "ctl-2", "ctl-3"] {
            self.at_mut(lost).systemctl("stop meshd");
            self.at("ctl-1").until(write, 0, STEP_TIMEOUT);
            let other = format!("grep '\"server\": \"ctl-' | grep -v {lost}:7300");
            for host in ["ctl-1", "web-1"] {
                let asked = format!("curl -s 127.0.0.1:7302/status | {other}");
                self.at(host).until(&asked, 0, STEP_TIMEOUT);
            }
            self.only_web_gets_through();
            self.at_mut(lost).systemctl("start meshd");
            self.at("ctl-1").until(well, 0, STEP_TIMEOUT);
        }
    }
}

/// Returns `/etc/hosts` for the host `own` as Debian's installer writes it, with its own name on
/// loopback.
fn hosts_file(net: &Net, own: &str) -> String {
    let names = NAMES.map(|name| match name == own {
        true => format!("127.0.1.1 {name}\n"),
        false => format!("{} {name}\n", net.host(name).ip),
    });
    format!("127.0.0.1 localhost\n{}", names.concat())
}

/// Reads one page of the tutorial.
fn tutorial(name: &str) -> String {
    fs::read_to_string(format!("{}/../docs/tutorial/{name}.md", env!("CARGO_MANIFEST_DIR")))
        .unwrap()
}

/// The `sh` and `toml` blocks of a page, each with the paragraph before it. Other blocks show output
/// or need systemd, and are skipped.
fn blocks(page: &str) -> Vec<(String, String)> {
    let parts: Vec<&str> = page.split("```").collect();
    let mut all = Vec::new();
    for at in (1..parts.len()).step_by(2) {
        if let Some(("sh" | "toml", block)) = parts[at].split_once('\n') {
            let before = parts[at - 1].trim_end().rsplit("\n\n").next().unwrap();
            all.push((before.to_owned(), block.to_owned()));
        }
    }
    all
}

/// A freshly installed host with its own hostname, `/etc`, `/root`, `/run` and `/var/lib`. They are
/// on a tmpfs that disappears when `init` exits.
struct Machine {
    host: Host,
    /// The running processes, by unit.
    running: Vec<(String, Process, Notify)>,
    init: Process,
    dir: PathBuf,
    cgroup_root: PathBuf,
}

impl Machine {
    fn boot(host: &Host, home: &Path, hosts: &Path, cgroup_root: &Path) -> Self {
        let dir = home.join(&host.name);
        fs::create_dir_all(dir.join("files")).unwrap();
        let mut command = host.command("unshare");
        command.args(["--mount", "--uts", "sh", "-ec", BOOT, &host.name]).arg(&dir).arg(hosts);
        command.arg(binary("mesh").parent().unwrap());
        let init = Process::start(command, &dir.join("init.log"));
        eventually("a host is up", STEP_TIMEOUT, || {
            fs::read_to_string(dir.join("init.log")).unwrap().contains("up\n").then_some(())
        });
        let cgroup_root = cgroup_root.to_owned();
        Self { host: host.clone(), running: Vec::new(), init, dir, cgroup_root }
    }

    /// Returns the path through which a file on this host is reached from outside.
    fn path(&self, file: &str) -> PathBuf {
        let file = Path::new("/root").join(file);
        Path::new(&format!("/proc/{}/root", self.init.pid())).join(file.strip_prefix("/").unwrap())
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Returns a command that runs on this host, with the binaries on the path.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        let target = format!("--target={}", self.init.pid());
        command.args([&target, "--mount", "--uts", "--net"]).arg(program);
        command.env("PATH", format!("{BINARIES}:/usr/sbin:/usr/bin:/sbin:/bin"));
        command.env("MESH_AGENT_CGROUP_ROOT", &self.cgroup_root);
        command
    }

    fn shell(&self, line: &str) -> CommandOutput {
        let mut command = self.command("sh");
        command.args(["-c", &format!("cd /root && {line}")]);
        output(command, Duration::from_secs(70))
    }

    /// Runs a line. Its comment in the README may specify an HTTP status, or the exit code and
    /// output.
    fn run_line(&mut self, line: &str, comment: &str) {
        if let Some(args) = line.strip_prefix("systemctl ") {
            return self.systemctl(args);
        }
        if let Some(status) = comment.trim().strip_prefix("status ") {
            self.until(&format!("{line} | grep '^HTTP/1.1 {status}'"), 0, STEP_TIMEOUT);
            return;
        }
        let (code, said) = match comment.trim().strip_prefix("exit code ") {
            Some(promise) => promise.split_once(": ").unwrap(),
            None => ("0", ""),
        };
        let code = code.parse().unwrap();
        // Retry status commands, because agents and health checks need a moment.
        let asks = line.starts_with("mesh why ") || line == "mesh status";
        let ran = self.until(line, code, if asks { STEP_TIMEOUT } else { Duration::ZERO });
        // Check only rule ids and file positions, such as `allow.orders/readers, orders.toml:4`.
        let names = said.split(", ").filter(|name| name.contains(['/', ':']));
        for name in names {
            assert!(ran.stdout.contains(name), "{line}: {name} is promised: {ran:?}");
        }
    }

    /// Retries a line for up to `patience` until it exits with `code`.
    fn until(&self, line: &str, code: i32, patience: Duration) -> CommandOutput {
        let mut last = None;
        let ran = within(patience, || {
            last = Some(self.shell(line));
            last.take_if(|ran| ran.code == Some(code))
        });
        ran.unwrap_or_else(|| panic!("{}: {line}: {last:?}\n{}", self.host.name, self.logs()))
    }

    fn logs(&self) -> String {
        self.running
            .iter()
            .map(|(unit, process, _)| format!("{unit}:\n{}", process.output()))
            .collect()
    }

    /// Simulates `systemctl` for this project's units, which use sd_notify and stop on SIGTERM.
    fn systemctl(&mut self, args: &str) {
        let mut words = args.split(' ').filter(|word| *word != "--now");
        let verb = words.next().unwrap();
        for unit in words {
            match (verb, unit) {
                ("enable", "mesh-names") => {
                    drop(self.until("mesh agent net up --only names", 0, STEP_TIMEOUT))
                }
                ("enable" | "start", _) => self.start(unit),
                ("disable" | "stop", _) => self.stop(unit),
                _ => panic!("systemctl {args}"),
            }
        }
    }

    fn start(&mut self, unit: &str) {
        let dir = self.dir.join(unit);
        fs::create_dir_all(&dir).unwrap();
        let mut command = self.command(&format!("{BINARIES}/{unit}"));
        let notify = Notify::bind(&dir, &mut command);
        let mut process = Process::start(command, &dir.join("log"));
        eventually(&format!("{unit} of {} is ready", self.host.name), STEP_TIMEOUT, || {
            assert!(process.is_alive(), "{unit} of {}: {}", self.host.name, process.output());
            notify.said().iter().any(|line| line == "READY=1").then_some(())
        });
        self.running.push((unit.to_owned(), process, notify));
    }

    fn stop(&mut self, unit: &str) {
        let at = self.running.iter().position(|(name, ..)| name == unit).unwrap();
        let (_, mut process, _notify) = self.running.remove(at);
        assert_eq!(process.stop(STEP_TIMEOUT), Some(0), "{unit}: {}", process.output());
    }
}

/// Where the binaries are mounted on a host. The source tree may be hidden by one of the host's
/// private mounts.
const BINARIES: &str = "/run/binaries";
/// The boot script. `$0` is the hostname, `$1` the host's directory, `$2` its hosts file and `$3`
/// the binaries' directory.
const BOOT: &str = r#"
hostname "$0"
ip route add default dev eth0
files=$1/files
mount -t tmpfs tmpfs "$files"
mkdir "$files/etc" "$files/root" "$files/run" "$files/lib"
cp -a /etc/. "$files/etc"
rm -rf "$files/etc/mesh" "$files/etc/hosts"
cp "$2" "$files/etc/hosts"
mkdir -p "$files/etc/mesh/services.d" "$files/run/mesh" "$files/run/binaries" "$files/lib/mesh-agent"
mount --bind "$3" "$files/run/binaries"
for pair in etc:/etc root:/root run:/run lib:/var/lib; do
    mount --rbind "$files/${pair%%:*}" "${pair#*:}"
done
echo up
exec sleep infinity
"#;

/// Unit cgroups laid out as systemd would create them, under a test cgroup.
struct Units {
    root: PathBuf,
}

impl Units {
    /// Creates the cgroups. If cgroup v2 is not writable, prints why and returns `None`.
    fn make(name: &str) -> Option<Self> {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = mounts.lines().find(|line| line.split(' ').nth(2) == Some("cgroup2"));
        let mount = Path::new(mount.and_then(|line| line.split(' ').nth(1)).unwrap_or("/nowhere"));
        let root = mount.join(format!("mesh-{name}-{}.slice", std::process::id()));
        let made = Self { root };
        let units = ["web.service", "other.service"].map(|unit| made.unit(unit));
        let Some(reason) = units.iter().find_map(|unit| fs::create_dir_all(unit).err()) else {
            return Some(made);
        };
        let required = std::env::var("MESH_TESTS_REQUIRE").is_ok_and(|value| value == "all");
        assert!(!required, "no units in {}: {reason}", made.root.display());
        println!("skipped: no units in {}: {reason}", made.root.display());
        None
    }

    fn unit(&self, name: &str) -> PathBuf {
        self.root.join("system.slice").join(name)
    }
}

impl Drop for Units {
    fn drop(&mut self) {
        let units = ["web.service", "other.service"].map(|unit| self.unit(unit));
        let above = [self.root.join("system.slice"), self.root.clone()];
        for path in units.iter().chain(&above) {
            // Leftovers are harmless, and a panic here would hide the test's own failure.
            let _left = fs::remove_dir(path);
        }
    }
}
