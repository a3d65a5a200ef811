//! A mesh of real processes: servers and agents, each on a host of its own, and the CLI.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;

use crate::net::{Host, Net};
use crate::notify::Notify;
use crate::operator::Operator;
use crate::process::{CommandOutput, Process, binary, copy_program, output};
use crate::systemd_unit::Unit;
use crate::{eventually, http, within};

/// The default port of an agent's admin listener.
const ADMIN_PORT: u16 = 7302;

/// A test mesh. Dropping it stops all of its processes.
#[derive(Debug)]
pub struct Mesh {
    // Fields are dropped in order: the processes must go before their directories and network.
    agents: Vec<Agent>,
    servers: Vec<Server>,
    home: TempDir,
    /// The hosts.
    pub net: Net,
    /// The passphrase file with which subsequently added servers seal their key-encryption key.
    pub passphrase: Option<PathBuf>,
}

/// One control server.
#[derive(Debug)]
pub struct Server {
    /// The server's host.
    pub host: Host,
    /// The directory with its configuration, key-encryption key, `data` and `log`.
    pub dir: PathBuf,
    /// The process, if it has been started.
    pub process: Option<Process>,
    /// Its sd_notify messages.
    pub notify: Option<Notify>,
    passphrase: Option<PathBuf>,
}

/// One agent.
#[derive(Debug)]
pub struct Agent {
    /// The agent's host.
    pub host: Host,
    /// The directory with its configuration, `services.d`, `data`, `agent.sock` and `log`.
    pub dir: PathBuf,
    /// The process, if it has been started.
    pub process: Option<Process>,
    /// Its sd_notify messages.
    pub notify: Option<Notify>,
    /// Replaces `process` and `notify` if the agent runs under a simulated systemd.
    pub unit: Option<Unit>,
}

impl Mesh {
    /// Creates a mesh without servers.
    ///
    /// # Panics
    /// If its directory cannot be created.
    pub fn new(net: Net) -> Self {
        let home = tempfile::tempdir().expect("temporary directory");
        // Other users must be able to reach the sockets, so that tests can check that they are
        // denied.
        let open = fs::Permissions::from_mode(0o755);
        fs::set_permissions(home.path(), open).expect("temporary directory");
        Self { agents: Vec::new(), servers: Vec::new(), home, net, passphrase: None }
    }

    /// Starts a mesh with a server on each named host. The first runs `mesh init` and the others
    /// join with a token.
    ///
    /// # Panics
    /// If any step fails.
    pub fn start(net: Net, servers: &[&str]) -> Self {
        let mut mesh = Self::new(net);
        for name in servers {
            mesh.add_server(name);
        }
        mesh
    }

    /// Starts a mesh with the one server `ctl-1`, on a network that also has `hosts`.
    ///
    /// # Panics
    /// If any step fails.
    pub fn with_hosts(hosts: &[&str]) -> Self {
        Self::start(Net::new(&[&["ctl-1"], hosts].concat()), &["ctl-1"])
    }

    /// Starts an agent for each host and its service file, applies `policy` as `mesh.toml`, and
    /// waits until all agents have it. Each node may host the services of its file.
    ///
    /// # Panics
    /// If any step fails.
    pub fn deploy(&mut self, agents: &[(&str, &str)], policy: &str) {
        for (host, file) in agents {
            self.add_agent(host, &services_of(file), file);
        }
        self.apply("mesh.toml", policy);
        self.wait_synced();
    }

    /// Sets up and starts another server.
    ///
    /// # Panics
    /// If any step fails.
    pub fn add_server(&mut self, name: &str) {
        let dir = self.folder(name);
        let server = Server::new(self.net.host(name).clone(), dir, self.passphrase.clone());
        self.servers.push(server);
        let server = &self.servers[self.servers.len() - 1];
        if self.servers.len() == 1 {
            let ran = server.init(&self.admin_token());
            assert_eq!(ran.code, Some(0), "mesh init: {ran:?}");
        } else {
            let token = server.dir.join("join.token");
            self.cli(&["token", "create", "--server", name, "--out", path(&token)]).good();
            let ran = server.join(&token, &self.servers[0].api());
            assert_eq!(ran.code, Some(0), "join of {name}: {ran:?}");
        }
        self.start_server(name);
    }

    /// Starts the process of a server that was set up, and waits until it is ready.
    ///
    /// # Panics
    /// If it is not ready within 20 s.
    pub fn start_server(&mut self, name: &str) {
        self.server_mut(name).start();
        self.wait_server(name);
    }

    /// Waits until a server reports that it is ready.
    ///
    /// # Panics
    /// If it is not ready within 20 s.
    pub fn wait_server(&self, name: &str) {
        let server = self.server(name);
        let url = format!("https://{}/v1/ready", server.api());
        let waited = within(Duration::from_secs(20), || {
            let mut curl = server.host.command("curl");
            curl.args(["-sk", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "2", &url]);
            (output(curl, Duration::from_secs(5)).stdout == "200").then_some(())
        });
        assert!(waited.is_some(), "server {name} did not become ready:\n{}", log_of(&server.dir));
    }

    /// Enrolls `host` as a node that may host `services`, writes `files` as its host file, starts
    /// its agent and waits until it is ready.
    ///
    /// # Panics
    /// If any step fails.
    pub fn add_agent(&mut self, host: &str, services: &str, files: &str) {
        let token = self.token(&["--node", host, "--service", services]);
        self.prepare_agent(host, &token, files);
        self.agent_mut(host).start();
        self.wait_ready(host);
    }

    /// Creates a token and returns it.
    ///
    /// # Panics
    /// If the command fails.
    pub fn token(&self, what: &[&str]) -> String {
        let ran = self.cli(&[&["token", "create"], what].concat()).good();
        ran.stdout.trim().to_owned()
    }

    /// Configures an agent on `host` to join with `token`, and writes `files` as its host file.
    ///
    /// # Panics
    /// If its files cannot be written.
    pub fn prepare_agent(&mut self, host: &str, token: &str, files: &str) {
        let dir = self.folder(host);
        let servers: Vec<String> =
            self.servers.iter().map(|server| format!("\"{}\"", server.api())).collect();
        let at = dir.display();
        let text = format!(
            "node = \"{host}\"\nservers = [{}]\ntoken_file = \"{at}/join.token\"\n\
             data_dir = \"{at}/data\"\nservices_dir = \"{at}/services.d\"\n\
             socket = \"{at}/agent.sock\"\naddress = \"{}\"\n",
            servers.join(", "),
            self.net.host(host).ip,
        );
        fs::write(dir.join("agent.toml"), text).expect("agent.toml");
        fs::create_dir_all(dir.join("services.d")).expect("services.d");
        fs::write(dir.join("services.d/host.toml"), files).expect("services.d");
        self.agents.push(Agent {
            host: self.net.host(host).clone(),
            dir,
            process: None,
            notify: None,
            unit: None,
        });
        self.agents[self.agents.len() - 1].give_token(token);
    }

    /// Waits until an agent reports that it is ready.
    ///
    /// # Panics
    /// If it is not ready within 20 s.
    pub fn wait_ready(&self, host: &str) {
        let waited = within(Duration::from_secs(20), || self.is_ready(host).then_some(()));
        let dir = &self.agent(host).dir;
        assert!(waited.is_some(), "agent {host} did not become ready:\n{}", log_of(dir));
    }

    /// Returns whether the agent on `host` reports that it is ready.
    pub fn is_ready(&self, host: &str) -> bool {
        self.responds(host, ADMIN_PORT, "localhost", "/ready")
    }

    /// Returns whether a request for `orders` to the loopback `port` of `host` succeeds.
    pub fn reaches(&self, host: &str, port: u16) -> bool {
        self.responds(host, port, "orders", "/")
    }

    /// Waits until [`Mesh::reaches`] is true.
    ///
    /// # Panics
    /// If that takes over 30 s.
    #[track_caller]
    pub fn wait_reaches(&self, host: &str, port: u16) {
        let what = format!("a request to port {port} of {host} succeeds");
        eventually(&what, Duration::from_secs(30), || self.reaches(host, port).then_some(()));
    }

    fn responds(&self, host: &str, port: u16, authority: &str, path: &str) -> bool {
        let answer =
            self.net.host(host).run(|| http::get(([127, 0, 0, 1], port).into(), authority, path));
        answer.is_ok_and(|answer| answer.status == 200)
    }

    /// The host called `name`.
    ///
    /// # Panics
    /// If there is none.
    pub fn host(&self, name: &str) -> Host {
        self.net.host(name).clone()
    }

    /// The server on `name`.
    ///
    /// # Panics
    /// If there is none.
    pub fn server(&self, name: &str) -> &Server {
        self.servers.iter().find(|server| server.host.name == name).expect("a server there")
    }

    /// Returns the server on `name` mutably.
    ///
    /// # Panics
    /// If there is none.
    pub fn server_mut(&mut self, name: &str) -> &mut Server {
        self.servers.iter_mut().find(|server| server.host.name == name).expect("a server there")
    }

    /// Kills a removed server and stops tracking it.
    pub fn forget_server(&mut self, name: &str) {
        self.servers.retain(|server| server.host.name != name);
    }

    /// The names of the servers.
    pub fn server_names(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.host.name.clone()).collect()
    }

    /// The agent on `host`.
    ///
    /// # Panics
    /// If there is none.
    pub fn agent(&self, host: &str) -> &Agent {
        self.agents.iter().find(|agent| agent.host.name == host).expect("an agent there")
    }

    /// Returns the agent on `host` mutably.
    ///
    /// # Panics
    /// If there is none.
    pub fn agent_mut(&mut self, host: &str) -> &mut Agent {
        self.agents.iter_mut().find(|agent| agent.host.name == host).expect("an agent there")
    }

    /// Creates and returns a separate directory for `name`.
    ///
    /// # Panics
    /// If it cannot be created.
    pub fn folder(&self, name: &str) -> PathBuf {
        let dir = self.home.path().join(name);
        fs::create_dir_all(&dir).expect("folder");
        dir
    }

    /// The file of the first admin token.
    pub fn admin_token(&self) -> PathBuf {
        self.home.path().join("admin.token")
    }

    /// Runs `mesh` on the first server's host with the admin token.
    pub fn cli(&self, args: &[&str]) -> CommandOutput {
        self.cli_at(&self.servers[0].host, args)
    }

    /// Runs `mesh` on `host` with the admin token.
    pub fn cli_at(&self, host: &Host, args: &[&str]) -> CommandOutput {
        Operator { host: host.clone(), ..self.operator() }.cli(args)
    }

    /// Returns an operator that runs `mesh` on the first server's host with the admin token.
    pub fn operator(&self) -> Operator {
        let servers = self.servers.iter().map(Server::api).collect();
        Operator { host: self.servers[0].host.clone(), servers, token: self.admin_token() }
    }

    /// The JSON that `mesh ... -o json` prints.
    ///
    /// # Panics
    /// If it prints none.
    pub fn json(&self, args: &[&str]) -> Value {
        let ran = self.cli(&[args, &["-o", "json"]].concat());
        serde_json::from_str(&ran.stdout)
            .unwrap_or_else(|error| panic!("{args:?}: {error}: {ran:?}"))
    }

    /// Like [`Mesh::json`], but returns `None` if no server responds in time.
    pub fn try_json(&self, args: &[&str]) -> Option<Value> {
        serde_json::from_str(&self.cli(&[args, &["-o", "json"]].concat()).stdout).ok()
    }

    /// Applies `text` as the policy file `name`.
    ///
    /// # Panics
    /// If it is rejected.
    pub fn apply(&self, name: &str, text: &str) -> CommandOutput {
        let file = self.home.path().join(name);
        fs::write(&file, text).expect("policy file");
        self.cli(&["apply", path(&file)]).good()
    }

    /// Waits until `mesh status` finds nothing wrong and every agent is connected and synced.
    /// Problems with traffic do not count, because tests cause them on purpose.
    ///
    /// # Panics
    /// If that takes over 20 s.
    pub fn wait_synced(&self) {
        let mut last = None;
        let runs = |agent: &&Agent| agent.process.is_some() || agent.unit.is_some();
        let agents = self.agents.iter().filter(runs).count();
        let waited = within(Duration::from_secs(20), || {
            let ran = self.cli(&["status", "-o", "json", "--timeout", "3s"]);
            let status: Value = serde_json::from_str(&ran.stdout).unwrap_or_default();
            let all = status["agents"].as_array().map_or(0, Vec::len);
            let count = |list: &str| status[list].as_array().map(Vec::len);
            let is_clean = count("problems").is_some() && count("problems") == count("traffic");
            let synced = is_clean && all == agents;
            last = Some(ran);
            synced.then_some(())
        });
        assert!(waited.is_some(), "{agents} agents are not synced: {last:#?}");
    }

    /// Waits until every server reports the same log index and state hash.
    ///
    /// # Panics
    /// If that takes over 20 s.
    pub fn wait_same_state(&self) {
        let mut last = Value::Null;
        let waited = within(Duration::from_secs(20), || {
            last = self.json(&["status"])["servers"].take();
            let states = last.as_array()?.iter().map(|one| {
                let status = &one["status"];
                Some((status["applied_index"].as_u64()?, status["state_hash"].as_str()?))
            });
            let states: Vec<(u64, &str)> = states.collect::<Option<_>>()?;
            let same = states.windows(2).all(|pair| pair[0] == pair[1]);
            (states.len() == self.servers.len() && same).then_some(())
        });
        assert!(waited.is_some(), "the servers' states differ: {last:#}\n{}", self.last_words());
    }

    /// Returns the last lines of each server's log.
    pub fn last_words(&self) -> String {
        let end = |server: &Server| {
            let log = log_of(&server.dir);
            let lines: Vec<&str> = log.lines().collect();
            let end = lines[lines.len().saturating_sub(30)..].join("\n");
            format!("== the end of {}\n{end}\n", server.dir.join("log").display())
        };
        self.servers.iter().map(end).collect()
    }

    /// Returns the leader that the servers report.
    ///
    /// # Panics
    /// If there is none within 10 s.
    pub fn leader(&self) -> String {
        eventually("a leader", Duration::from_secs(10), || {
            self.try_json(&["status"])?["status"]["leader"].as_str().map(str::to_owned)
        })
    }
}

impl Server {
    fn new(host: Host, dir: PathBuf, passphrase: Option<PathBuf>) -> Self {
        Self { host, dir, process: None, notify: None, passphrase }
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let (at, ip) = (self.dir.display(), self.host.ip);
        let passphrase = self.passphrase.as_deref().map(|file| path(file).to_owned());
        let passphrase = passphrase.map(|file| ("kek-passphrase-file", file));
        let settings = [
            ("name", self.host.name.clone()),
            ("data-dir", format!("{at}/data")),
            ("kek-file", format!("{at}/kek")),
            ("api", format!("{ip}:7300")),
            ("api-address", format!("{ip}:7300")),
            ("raft", format!("{ip}:7301")),
            ("raft-address", format!("{ip}:7301")),
        ];
        settings.into_iter().chain(passphrase).collect()
    }

    /// Starts its process.
    pub fn start(&mut self) {
        let mut command = self.host.mesh("meshd");
        command.arg("--config").arg(self.config());
        for (name, value) in crate::systemd_unit::allocator() {
            // A test's own setting takes precedence.
            if !command.get_envs().any(|(set, _)| set == name) {
                command.env(name, value);
            }
        }
        self.notify = Some(Notify::bind(&self.dir, &mut command));
        self.process = Some(Process::start(command, &self.dir.join("log")));
    }

    /// Kills its process.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Its API, as `host:port`.
    pub fn api(&self) -> String {
        format!("{}:7300", self.host.ip)
    }

    /// Its settings file, which `mesh init` writes.
    pub fn config(&self) -> PathBuf {
        self.dir.join("meshd.toml")
    }

    fn init(&self, admin_token: &Path) -> CommandOutput {
        let mut command = self.host.mesh("mesh");
        command.args(["init", "--token-out", path(admin_token), "--config", path(&self.config())]);
        if let Ok(own) = fs::read_to_string(self.config()) {
            // `mesh init` accepts no setting flags if the test has already written a configuration
            // file.
            fs::write(self.config(), self.settings_text() + &own).expect("meshd.toml");
        } else {
            for (key, value) in self.settings() {
                command.arg(format!("--{key}")).arg(value);
            }
        }
        output(command, Duration::from_secs(30))
    }

    fn settings_text(&self) -> String {
        let line =
            |(key, value): (&str, String)| format!("{} = \"{value}\"\n", key.replace('-', "_"));
        self.settings().into_iter().map(line).collect()
    }

    fn join(&self, token: &Path, first: &str) -> CommandOutput {
        fs::write(self.config(), self.settings_text()).expect("meshd.toml");
        let mut command = self.host.mesh("mesh");
        command.args(["server", "join", first, "--token-file", path(token)]);
        command.arg("--config").arg(self.config());
        output(command, Duration::from_secs(30))
    }
}

impl Agent {
    /// Starts its process.
    pub fn start(&mut self) {
        self.start_command(self.host.mesh("mesh-agent"));
    }

    /// Starts the process with a `command` whose last argument is the agent's binary.
    pub fn start_command(&mut self, mut command: Command) {
        command.arg("--config").arg(self.dir.join("agent.toml"));
        self.notify = Some(Notify::bind(&self.dir, &mut command));
        self.process = Some(Process::start(command, &self.dir.join("log")));
    }

    /// Starts the binary at `program` as systemd would.
    pub fn start_unit(&mut self, program: &Path) {
        let mut command = self.host.command(path(program));
        command.arg("--config").arg(self.dir.join("agent.toml"));
        self.unit = Some(Unit::start(&self.dir, &command));
    }

    /// Kills its process.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Writes the agent's join token file.
    ///
    /// # Panics
    /// If it cannot be written.
    pub fn give_token(&self, token: &str) {
        let file = self.dir.join("join.token");
        fs::write(&file, token).expect("join.token");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).expect("join.token");
    }

    /// Runs `mesh service ...` against its socket, as another user if given.
    ///
    /// # Panics
    /// If it cannot be run.
    pub fn local_cli(&self, uid: Option<u32>, args: &[&str]) -> CommandOutput {
        let mut command = match uid {
            Some(uid) => {
                // Other users may not have access to Cargo's target directory.
                let copy = self.dir.join("mesh");
                copy_program(&binary("mesh"), &copy);
                self.host.command_as(uid, path(&copy))
            }
            None => self.host.mesh("mesh"),
        };
        command.args(args).arg("--socket").arg(self.dir.join("agent.sock"));
        output(command, Duration::from_secs(20))
    }

    /// Fetches `page` from the agent's admin listener.
    ///
    /// # Panics
    /// If the request fails.
    pub fn admin(&self, page: &str) -> String {
        self.host
            .run(|| http::get(([127, 0, 0, 1], ADMIN_PORT).into(), "localhost", page))
            .expect("admin page")
            .body
    }
}

/// Returns the services of the instances in a service file, separated by commas.
fn services_of(file: &str) -> String {
    let file: toml::Table = file.parse().expect("a service file");
    let instances = file["instance"].as_table().expect("a table of instances").values();
    let services: BTreeSet<_> = instances.filter_map(|one| one["service"].as_str()).collect();
    Vec::from_iter(services).join(",")
}

fn log_of(dir: &Path) -> String {
    fs::read_to_string(dir.join("log")).unwrap_or_default()
}

/// Converts a test path to a string.
///
/// # Panics
/// If it is not UTF-8.
pub fn path(path: &Path) -> &str {
    path.to_str().expect("a path in UTF-8")
}
