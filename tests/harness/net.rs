//! Hosts in network namespaces on one isolated bridge, `10.88.0.0/24`.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::process::{binary, run};

/// A bridge with hosts; removed when dropped.
#[derive(Debug)]
pub struct Net {
    id: String,
    hosts: Vec<Host>,
}

/// One host: a network namespace with an address.
#[derive(Clone, Debug)]
pub struct Host {
    /// Its name within the test.
    pub name: String,
    /// Its address on the bridge.
    pub ip: IpAddr,
    namespace: String,
    env: Vec<(String, String)>,
}

static NEXT: AtomicU32 = AtomicU32::new(0);

fn ip(args: &[&str]) {
    let mut command = Command::new("ip");
    command.args(args);
    let (code, output) = run(command, Duration::from_secs(10));
    assert_eq!(code, Some(0), "ip {args:?}: {output}");
}

impl Net {
    /// Creates a bridge with one host per name, numbered from `10.88.0.1`.
    ///
    /// # Panics
    /// Without root, or if a namespace cannot be created.
    pub fn new(names: &[&str]) -> Self {
        let id = format!("mt{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let switch = format!("{id}-sw");
        ip(&["netns", "add", &switch]);
        let mut net = Self { id, hosts: Vec::new() };
        ip(&["-n", &switch, "link", "set", "lo", "up"]);
        ip(&["-n", &switch, "link", "add", "br0", "type", "bridge", "forward_delay", "0"]);
        ip(&["-n", &switch, "link", "set", "br0", "up"]);
        for (name, number) in names.iter().zip(1u8..) {
            net.add(name, number);
        }
        net
    }

    fn add(&mut self, name: &str, number: u8) {
        let (switch, namespace) = (format!("{}-sw", self.id), format!("{}-{name}", self.id));
        let (address, port) = (Ipv4Addr::new(10, 88, 0, number), format!("v{number}"));
        ip(&["netns", "add", &namespace]);
        // Shorten autopilot's stabilization time for new servers, to keep tests fast.
        let env = vec![("MESHD_AUTOPILOT_STABLE_AFTER".to_owned(), "500ms".to_owned())];
        let host = Host { name: name.to_owned(), ip: address.into(), namespace, env };
        let inside = host.namespace.clone();
        self.hosts.push(host);
        let peer = ["type", "veth", "peer", "name", "eth0", "netns", &inside];
        ip(&[&["-n", &switch, "link", "add", &port], &peer[..]].concat());
        ip(&["-n", &switch, "link", "set", &port, "master", "br0", "up"]);
        ip(&["-n", &inside, "link", "set", "lo", "up"]);
        ip(&["-n", &inside, "addr", "add", &format!("{address}/24"), "dev", "eth0"]);
        ip(&["-n", &inside, "link", "set", "eth0", "up"]);
    }

    /// The host called `name`.
    ///
    /// # Panics
    /// If there is none.
    pub fn host(&self, name: &str) -> &Host {
        self.hosts.iter().find(|host| host.name == name).expect("a host of this net")
    }

    /// Sets an environment variable for the mesh's processes. Hosts that were cloned earlier are
    /// unaffected.
    pub fn set_env(&mut self, name: &str, value: &str) {
        for host in &mut self.hosts {
            host.env.push((name.to_owned(), value.to_owned()));
        }
    }

    /// Like `set_env`, for the host `on` alone.
    pub fn set_env_of(&mut self, on: &str, name: &str, value: &str) {
        for host in self.hosts.iter_mut().filter(|host| host.name == on) {
            host.env.push((name.to_owned(), value.to_owned()));
        }
    }

    /// Returns a command that runs in the bridge's namespace, which all traffic between hosts
    /// crosses.
    pub fn on_switch(&self, program: &str) -> Command {
        in_namespace(&format!("{}-sw", self.id), program)
    }

    /// Sets the link of the host `name` up or down.
    pub fn link(&self, name: &str, up: bool) {
        let state = if up { "up" } else { "down" };
        ip(&["-n", &format!("{}-sw", self.id), "link", "set", &self.port(name), state]);
    }

    /// Makes `to` silently drop packets from `from`. The other direction stays open.
    ///
    /// # Panics
    /// If nftables fails.
    pub fn block(&self, from: &str, to: &str) {
        let source = self.host(from).ip;
        let table = format!(
            "table inet cut {{ \
             chain in {{ type filter hook input priority 0; ip saddr {source} drop; }}; }}"
        );
        let mut nft = self.host(to).command("nft");
        nft.arg(&table);
        let (code, output) = run(nft, Duration::from_secs(10));
        assert_eq!(code, Some(0), "nft {table}: {output}");
    }

    /// Partitions `these` from `those` by silently dropping packets in both directions.
    pub fn part(&self, these: &[&str], those: &[&str]) {
        for one in these {
            for other in those {
                self.block(one, other);
                self.block(other, one);
            }
        }
    }

    /// Undoes every [`Net::block`].
    pub fn heal(&self) {
        for host in &self.hosts {
            let mut nft = host.command("nft");
            nft.args(["delete", "table", "inet", "cut"]);
            // Most hosts have no such table, so ignore errors.
            let _result = run(nft, Duration::from_secs(10));
        }
    }

    /// Degrades the link of the host `name` in both directions: drops `loss_permille` of every
    /// thousand packets and, if the kernel has netem, adds `delay_ms`. Returns whether the delay
    /// was applied.
    ///
    /// # Panics
    /// If both netem and nftables fail.
    pub fn worsen(&self, name: &str, delay_ms: u64, loss_permille: u64) -> bool {
        let (loss, rest) = (loss_permille / 10, loss_permille % 10);
        let (delay, jitter) = (format!("{delay_ms}ms"), format!("{}ms", delay_ms / 4));
        let netem = ["netem", "delay", &delay, &jitter, "loss", &format!("{loss}.{rest}%")];
        let slow = self.link_ends(name).into_iter().all(|(mut tc, device)| {
            tc.args(["qdisc", "replace", "dev", &device, "root"]).args(netem);
            run(tc, Duration::from_secs(10)).0 == Some(0)
        });
        if !slow {
            let lose = format!("numgen random mod 1000 < {loss_permille} drop");
            let table = format!(
                "table inet bad {{ \
                 chain in {{ type filter hook input priority 0; iifname eth0 {lose}; }}; \
                 chain out {{ type filter hook output priority 0; oifname eth0 {lose}; }}; }}"
            );
            let mut nft = self.host(name).command("nft");
            nft.arg(&table);
            let (code, output) = run(nft, Duration::from_secs(10));
            assert_eq!(code, Some(0), "nft {table}: {output}");
        }
        slow
    }

    /// Limits the link of the host `name` to `kbit` kbit/s in each direction.
    ///
    /// # Panics
    /// If the kernel does not support it.
    pub fn narrow(&self, name: &str, kbit: u32) {
        let rate = format!("{kbit}kbit");
        for (mut tc, device) in self.link_ends(name) {
            tc.args(["qdisc", "replace", "dev", &device, "root"]);
            tc.args(["tbf", "rate", &rate, "burst", "32kb", "latency", "200ms"]);
            let (code, output) = run(tc, Duration::from_secs(10));
            assert_eq!(code, Some(0), "tc: {output}");
        }
    }

    /// Removes any delay, loss or bandwidth limit from the link of the host `name`.
    pub fn repair(&self, name: &str) {
        for (mut tc, device) in self.link_ends(name) {
            tc.args(["qdisc", "del", "dev", &device, "root"]);
            // Only one of the qdisc and the nftables table exists, so ignore errors.
            let _result = run(tc, Duration::from_secs(10));
        }
        let mut nft = self.host(name).command("nft");
        nft.args(["delete", "table", "inet", "bad"]);
        let _result = run(nft, Duration::from_secs(10));
    }

    /// Returns a `tc` command and the device name for each end of a host's link.
    fn link_ends(&self, name: &str) -> [(Command, String); 2] {
        [
            (self.on_switch("tc"), self.port(name)),
            (self.host(name).command("tc"), "eth0".to_owned()),
        ]
    }

    /// Returns the bridge-side device of a host's link.
    fn port(&self, name: &str) -> String {
        let at = self.hosts.iter().position(|host| host.name == name).expect("a host");
        format!("v{}", at + 1)
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        let names = self.hosts.iter().map(|host| host.namespace.clone());
        for name in names.chain([format!("{}-sw", self.id)]) {
            let mut command = Command::new("ip");
            command.args(["netns", "del", &name]);
            let _result = run(command, Duration::from_secs(10));
        }
    }
}

fn in_namespace(namespace: &str, program: &str) -> Command {
    // `ip netns exec` would hide the cgroup tree under a new /sys.
    let mut command = Command::new("nsenter");
    command.args([&format!("--net=/run/netns/{namespace}"), program]);
    command
}

impl Host {
    /// A command that runs on this host.
    pub fn command(&self, program: &str) -> Command {
        in_namespace(&self.namespace, program)
    }

    /// Returns a command for one of the mesh's binaries, with this host's environment.
    ///
    /// # Panics
    /// If the binary has not been built.
    pub fn mesh(&self, name: &str) -> Command {
        let program = binary(name);
        let mut command = self.command(program.to_str().expect("a path in UTF-8"));
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// A command that runs on this host as another user.
    pub fn command_as(&self, uid: u32, program: &str) -> Command {
        let mut command = in_namespace(&self.namespace, "setpriv");
        let (user, group) = (format!("--reuid={uid}"), format!("--regid={uid}"));
        command.args([&user, &group, "--clear-groups", program]);
        command
    }

    /// Runs `work` on a thread in this host's network namespace, so that its sockets belong to the
    /// host.
    ///
    /// # Panics
    /// If the namespace cannot be entered, or `work` panics.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let path = format!("/run/netns/{}", self.namespace);
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                let namespace = std::fs::File::open(&path).expect("namespace");
                let kind = Some(LinkNameSpaceType::Network);
                move_into_link_name_space(namespace.as_fd(), kind).expect("enter the namespace");
                work()
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}
