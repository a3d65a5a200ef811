//! Does things inside the network namespace of a container.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use mesh_proxy::container_sockets::SocketPurpose;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::Mutex;
use tokio::time::timeout;

use crate::containers::proc_net::{TcpSocket, own_addresses};
use crate::containers::rules::{ListenerPorts, iptables_hold, mark, removal};
use crate::containers::udp_replies::EPHEMERAL_PORTS_START;

const NFT_TIMEOUT: Duration = Duration::from_secs(15);
/// The kernel picks a port at random, and rarely one that the application has declared.
const BIND_ATTEMPTS: usize = 64;
/// The ports for a container that has declared all of its ephemeral ones.
const SPARE_PORTS: std::ops::Range<u16> = 15_100..15_200;
/// The kernel lowers this to its own limit.
const BACKLOG: i32 = 65_535;
/// Stands for the address of a container that has none. Applications trust 127.0.0.1.
const UNCONNECTED_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

/// An open network namespace. It lives for as long as this does.
#[derive(Clone, Debug)]
pub(super) struct Network {
    file: Arc<File>,
    host: Arc<File>,
    pub(super) inode: u64,
    /// Held by the session that has the namespace's queue of handshakes.
    pub(super) queue_turn: Arc<Mutex<()>>,
}

/// The agent's sockets in a container.
#[derive(Debug)]
pub(super) struct ContainerSockets {
    pub(super) ports: Vec<ListenerPorts>,
    /// A TCP listener and a UDP socket for each of `ports`.
    pub(super) fds: Vec<OwnedFd>,
}

impl ContainerSockets {
    /// Sorts the `fds` of a previous helper, which come in any order.
    pub(super) fn restore(fds: Vec<OwnedFd>) -> Option<Self> {
        let mut sorted = BTreeMap::new();
        for fd in fds {
            let address = socket2::SockRef::from(&fd).local_addr().ok()?.as_socket()?;
            let is_udp = rustix::net::sockopt::socket_type(&fd).ok()? == SocketType::DGRAM;
            sorted.insert((address.ip(), is_udp), (address.port(), fd));
        }
        let ports = sorted.keys().filter(|(_, is_udp)| !is_udp).map(|&(ip, _)| {
            let (tcp, dns) = (sorted.get(&(ip, false))?.0, sorted.get(&(ip, true))?.0);
            Some(ListenerPorts { ip, tcp, dns })
        });
        let ports: Vec<_> = ports.collect::<Option<_>>()?;
        let fds = Vec::from_iter(sorted.into_values().map(|(_, fd)| fd));
        (fds.len() == 2 * ports.len()).then_some(Self { ports, fds })
    }
}

/// Returns the number of the namespace at `path`, if that still exists.
pub(super) fn inode_at(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().map(|found| found.ino())
}

impl AsFd for Network {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Network {
    pub(super) fn of_host() -> io::Result<Self> {
        let host = Arc::new(File::open("/proc/self/ns/net")?);
        let (inode, queue_turn) = (host.metadata()?.ino(), Arc::default());
        Ok(Self { inode, file: host.clone(), host, queue_turn })
    }

    /// Opens another namespace.
    pub(super) fn open(&self, path: &Path) -> io::Result<Self> {
        self.with_file(File::open(path)?)
    }

    /// Returns the namespace that `file` is.
    pub(super) fn with_file(&self, file: File) -> io::Result<Self> {
        let (inode, queue_turn) = (file.metadata()?.ino(), Arc::default());
        Ok(Self { inode, file: Arc::new(file), host: self.host.clone(), queue_turn })
    }

    /// Runs `work` inside. It aborts if it cannot return, because all else would go to the container.
    pub(super) fn inside<T>(&self, work: impl FnOnce() -> io::Result<T>) -> Result<T, String> {
        let enter =
            |file: &File| move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network));
        enter(&self.file).map_err(|error| format!("cannot enter its network: {error}"))?;
        let result = work();
        enter(&self.host).unwrap_or_else(|_| std::process::abort());
        result.map_err(|error| error.to_string())
    }

    /// Returns a new TCP socket, and the container's own address.
    pub(super) fn socket(&self, purpose: SocketPurpose) -> Result<(OwnedFd, Ipv4Addr), String> {
        self.inside(|| {
            let is_ipv6 = matches!(purpose, SocketPurpose::Outside6 | SocketPurpose::Neighbor6);
            let socket = marked_socket(purpose, is_ipv6)?;
            if matches!(purpose, SocketPurpose::Neighbor4 | SocketPurpose::Neighbor6) {
                // The option also applies to IPv6.
                socket2::SockRef::from(&socket).set_ip_transparent_v4(true)?;
            }
            Ok((socket, own_address().unwrap_or(UNCONNECTED_ADDRESS)))
        })
    }

    /// Returns a new TCP socket for the application, and an address at which `port` has a listener.
    pub(super) fn socket_to(&self, port: u16) -> Result<(OwnedFd, IpAddr), String> {
        self.inside(|| {
            let listeners = ["tcp", "tcp6"].into_iter().flat_map(|name| {
                let file = File::open(format!("/proc/thread-self/net/{name}")).into_iter();
                let lines =
                    file.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
                // Listeners come first.
                lines.filter_map(|it| TcpSocket::parse(&it)).take_while(|it| it.remote.is_none())
            });
            let found = listeners.map(|socket| socket.local).find(|local| local.port() == port);
            let ip = match found.ok_or(io::ErrorKind::ConnectionRefused)?.ip() {
                IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
                IpAddr::V4(Ipv4Addr::UNSPECIFIED) => {
                    own_address().unwrap_or(UNCONNECTED_ADDRESS).into()
                }
                ip => ip,
            };
            Ok((marked_socket(SocketPurpose::App, ip.is_ipv6())?, ip))
        })
    }

    /// Returns the addresses of its interfaces.
    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let read = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}"));
        let all = || Ok(own_addresses(&read("fib_trie")?, &read("if_inet6").unwrap_or_default()));
        // The engine names them too, a moment later.
        self.inside(all).unwrap_or_default()
    }

    /// Returns the lowest port that the kernel gives to its clients.
    pub(super) fn first_ephemeral_port(&self) -> u16 {
        let range =
            self.inside(|| std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range"));
        let first = range.ok().and_then(|range| range.split_whitespace().next()?.parse().ok());
        first.unwrap_or(EPHEMERAL_PORTS_START)
    }

    /// Makes every address local.
    pub(super) async fn route_all_to_loopback(&self) {
        let routes = "route replace local 0.0.0.0/0 dev lo\nroute replace local ::/0 dev lo\n";
        // Some kernels have no IPv6.
        let _partly = self.run("ip", &["-force", "-batch", "-"], routes).await;
    }

    /// Opens the agent's sockets on loopback, at ports that are not `is_taken`.
    pub(super) fn listen(
        &self, is_taken: impl Fn(u16) -> bool,
    ) -> Result<ContainerSockets, String> {
        let bind = |ip: IpAddr| -> io::Result<(ListenerPorts, [OwnedFd; 2])> {
            for port in std::iter::repeat_n(0, BIND_ATTEMPTS).chain(SPARE_PORTS) {
                let address = SocketAddr::new(ip, port);
                let pair = bound(address, SocketType::STREAM)
                    .and_then(|tcp| Ok((tcp, bound(address, SocketType::DGRAM)?)));
                let (tcp, udp) = match pair {
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
                    pair => pair?,
                };
                rustix::net::listen(&tcp, BACKLOG)?;
                let (tcp, udp) = (TcpListener::from(tcp), UdpSocket::from(udp));
                let ports = ListenerPorts {
                    ip,
                    tcp: tcp.local_addr()?.port(),
                    dns: udp.local_addr()?.port(),
                };
                if !is_taken(ports.tcp) && !is_taken(ports.dns) {
                    return Ok((ports, [tcp.into(), udp.into()]));
                }
            }
            Err(io::ErrorKind::AddrInUse.into())
        };
        let sockets = self.inside(|| {
            // Some kernels have no IPv6.
            let both =
                [Some(bind(Ipv4Addr::LOCALHOST.into())?), bind(Ipv6Addr::LOCALHOST.into()).ok()];
            let (ports, fds): (_, Vec<_>) = both.into_iter().flatten().unzip();
            Ok(ContainerSockets { ports, fds: fds.into_iter().flatten().collect() })
        });
        sockets.map_err(|error| format!("cannot listen on its loopback address: {error}"))
    }

    /// Runs the nftables `script` inside.
    pub(super) async fn load(&self, script: &str) -> Result<(), String> {
        self.run("nft", &["-f", "-"], script).await.map(drop)
    }

    /// Removes all rules of the mesh.
    pub(super) async fn remove_rules(&self) -> io::Result<()> {
        for (program, rule) in iptables_hold() {
            let _absent = self.change_iptables(program, "-D", &rule).await;
        }
        self.load(&removal()).await.map_err(io::Error::other)
    }

    /// Applies `verb` to the `rule` in the table mangle of `program`.
    pub(super) async fn change_iptables(
        &self, program: &str, verb: &str, rule: &str,
    ) -> io::Result<()> {
        let options = format!("-t mangle {verb} {rule}");
        self.run(program, &Vec::from_iter(options.split(' ')), "")
            .await
            .map(drop)
            .map_err(io::Error::other)
    }

    /// Runs `program` inside, with `script` as its input. Returns the output.
    pub(super) async fn run(
        &self, program: &str, options: &[&str], script: &str,
    ) -> Result<Vec<u8>, String> {
        let mut command = Command::new(program);
        command.args(options).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = self.inside(|| command.kill_on_drop(true).spawn());
        let package = match program {
            "nft" => "nftables",
            "ip" => "iproute2",
            _ => "iptables",
        };
        let mut child =
            child.map_err(|error| format!("cannot run {program}: {error}; install {package}"))?;
        let running = async {
            if let Some(mut input) = child.stdin.take() {
                // If it exits before it has read everything, its status tells why.
                let _written = input.write_all(script.as_bytes()).await;
            }
            child.wait_with_output().await
        };
        let output = timeout(NFT_TIMEOUT, running)
            .await
            .map_err(|_| format!("{program} did not finish in time"))?;
        let output = output.map_err(|error| format!("cannot run {program}: {error}"))?;
        let errors = String::from_utf8_lossy(&output.stderr);
        let failed = || format!("{program} failed: {}", errors.lines().next().unwrap_or_default());
        output.status.success().then_some(output.stdout).ok_or_else(failed)
    }
}

fn marked_socket(purpose: SocketPurpose, is_ipv6: bool) -> io::Result<OwnedFd> {
    let family = if is_ipv6 { AddressFamily::INET6 } else { AddressFamily::INET };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(family, SocketType::STREAM, flags, None)?;
    socket2::SockRef::from(&socket).set_mark(mark(purpose))?;
    Ok(socket)
}

/// Returns a socket at the loopback `address`. A container gets `::1` only with its
/// first IPv6 network, which may be connected later.
fn bound(address: SocketAddr, kind: SocketType) -> io::Result<OwnedFd> {
    let ip = address.ip();
    let family = if ip.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = socket_with(family, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?;
    if ip.is_ipv6() {
        socket2::SockRef::from(&socket).set_freebind_v6(true)?;
    }
    rustix::net::bind(&socket, &address)?;
    Ok(socket)
}

/// Returns the address from which this thread reaches `destination`. No packet is sent.
pub(super) fn source_towards(destination: IpAddr) -> Option<IpAddr> {
    let any = if destination.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((destination, 1)).and_then(|()| socket.local_addr()).ok().map(|local| local.ip())
}

/// Returns the address of the default route, or else of any other.
fn own_address() -> Option<Ipv4Addr> {
    let on_other_route = || {
        let routes = std::fs::read_to_string("/proc/thread-self/net/route").ok()?;
        let network = u32::from_str_radix(routes.lines().nth(1)?.split('\t').nth(1)?, 16).ok()?;
        source_towards(Ipv4Addr::from_bits(u32::from_be(network) | 1).into())
    };
    match source_towards(Ipv4Addr::new(192, 0, 2, 1).into()).or_else(on_other_route)? {
        IpAddr::V4(address) => Some(address),
        IpAddr::V6(_) => None,
    }
}
