//! Requests to a service's virtual IP, which its DNS name resolves to.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_core::policy::Source;
use mesh_net::listeners::Listeners;
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use super::world::{Client, World, hosted, service, swap};
use crate::config::LocalCallers;
use crate::listener::virtual_ip::{VirtualIpStates, reconcile_virtual_ips};
use crate::{VirtualIpSettings, VirtualIpState};

const SOON: Duration = Duration::from_secs(10);

/// The virtual IP listeners of the first agent in `world`.
struct VirtualIpFixture {
    names: watch::Sender<BTreeSet<mesh_core::name::ServiceName>>,
    states: watch::Receiver<VirtualIpStates>,
    others: watch::Sender<BTreeSet<u16>>,
}

impl VirtualIpFixture {
    fn new(world: &World, names: &[&str]) -> Self {
        Self::with_foreign_ports(world, names, [].into())
    }

    /// Starts as if an earlier run had seen other programs on the ports in `others`.
    fn with_foreign_ports(world: &World, names: &[&str], others: BTreeSet<u16>) -> Self {
        let others = watch::Sender::new(others);
        let names = watch::Sender::new(names.iter().map(|name| service(name)).collect());
        let (sender, states) = watch::channel(VirtualIpStates::default());
        let workers = world.n1.handle.workers.clone();
        let named = VirtualIpSettings {
            services: names.subscribe(),
            left: BTreeSet::new(),
            others: others.clone(),
            redirected: None,
        };
        workers[0].spawn(reconcile_virtual_ips(
            workers.clone(),
            Listeners::default(),
            named,
            sender,
        ));
        Self { names, states, others }
    }

    async fn until(
        &mut self, name: &str, is_so: impl Fn(&VirtualIpState) -> bool,
    ) -> VirtualIpState {
        let name = service(name);
        let found = self.states.wait_for(|states| states.get(&name).is_some_and(&is_so));
        let found = tokio::time::timeout(SOON, found).await.expect("in time").unwrap();
        found[&name].clone()
    }
}

/// Returns a port from `first` on that is free on all addresses. It is below those that the kernel
/// chooses, which another test may have on another address.
fn unshared_port(first: u16) -> u16 {
    (first..first + 100)
        .find(|port| std::net::TcpListener::bind(("0.0.0.0", *port)).is_ok())
        .unwrap()
}

/// Gives service `name` a virtual IP and `port` on the callers' agent.
fn set_virtual_ip(world: &World, name: &str, address: [u8; 4], port: u16) {
    swap(&world.n1, |next| {
        let mut of = (*next.endpoints[name]).clone();
        of.address = Some(address.into());
        of.endpoints[0].port = port;
        next.endpoints.insert(service(name), of.into());
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn virtual_ip_caller_is_attested_and_proxied() {
    let world = World::with(LocalCallers::Node).await;
    swap(&world.n2, |next| {
        for name in ["orders", "db"] {
            let mut access = (*next.access[name]).clone();
            access.rules[0].from = vec![Source::Node("n1".parse().unwrap())];
            next.access.insert(service(name), access.into());
        }
    });
    let (http, tcp) = (unshared_port(29_300), unshared_port(29_400));
    set_virtual_ip(&world, "orders", [127, 65, 0, 1], http);
    set_virtual_ip(&world, "db", [127, 65, 0, 2], tcp);
    let mut followed = VirtualIpFixture::new(&world, &["orders", "db"]);
    followed.until("orders", |state| state.ports.contains(&http)).await;
    let mut client = Client::open(([127, 65, 0, 1], http).into()).await;
    let (head, body) = client.ask("GET /x HTTP/1.1\r\nHost: orders.mesh\r\n\r\n").await.unwrap();
    assert!(
        head.starts_with("HTTP/1.1 200") && body.starts_with("orders\nGET /x"),
        "{head} {body}"
    );
    assert!(body.contains("/node/n1"), "the application learns the caller: {body}");

    let state = followed.until("db", |state| !state.ports.is_empty()).await;
    assert_eq!(
        state,
        VirtualIpState { address: [127, 65, 0, 2].into(), ports: vec![tcp], problem: None }
    );
    let mut stream = TcpStream::connect(("127.65.0.2", tcp)).await.unwrap();
    let mut greeting = [0; 6];
    tokio::time::timeout(SOON, stream.read_exact(&mut greeting)).await.unwrap().unwrap();
    assert_eq!(&greeting, b"hello\n");

    followed.names.send_replace([service("db")].into());
    let gone = followed.states.wait_for(|states| !states.contains_key("orders"));
    drop(tokio::time::timeout(SOON, gone).await.expect("in time").unwrap());
    let closed = async { while TcpStream::connect(("127.65.0.1", http)).await.is_ok() {} };
    tokio::time::timeout(SOON, closed).await.expect("the listener closes once the name is unused");
    world.stop().await;
}

/// A virtual IP listener would prevent an application from binding the same port on all addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn local_instance_port_stays_free_for_wildcard_bind() {
    let world = World::new().await;
    let own = SocketAddr::from(([127, 0, 0, 1], unshared_port(29_100)));
    swap(&world.n1, |next| hosted(next, "web", own, &[]));
    set_virtual_ip(&world, "db", [127, 65, 0, 3], own.port());
    let mut followed = VirtualIpFixture::new(&world, &["db"]);
    let state = followed.until("db", |state| state.problem.is_some()).await;
    let reason = format!("port {} is left to web-1, which does not listen there yet", own.port());
    assert_eq!((state.ports, state.problem), (vec![], Some(reason)));

    let everywhere = TcpListener::bind(("0.0.0.0", own.port())).await.expect("it can start");
    followed.names.send_modify(|_| {});
    let is_taken = |state: &VirtualIpState| {
        state.problem.as_ref().is_some_and(|reason| reason.ends_with("listens on all addresses"))
    };
    let state = followed.until("db", is_taken).await;
    assert_eq!(state.ports, Vec::<u16>::new());
    assert_eq!(*followed.others.borrow(), [own.port()].into(), "for the next start");
    drop(everywhere);

    let _alone = TcpListener::bind(own).await.unwrap();
    followed.names.send_modify(|_| {});
    let state = followed.until("db", |state| state.problem.is_none()).await;
    assert_eq!(state.ports, [own.port()], "the two listeners do not conflict");
    assert!(followed.others.borrow().is_empty());
    world.stop().await;
}

/// A program that starts after the agent finds its usual port free.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_port_stays_free_after_restart() {
    let world = World::new().await;
    let port = unshared_port(29_200);
    set_virtual_ip(&world, "db", [127, 65, 0, 4], port);
    let mut followed = VirtualIpFixture::with_foreign_ports(&world, &["db"], [port].into());
    let state = followed.until("db", |state| state.problem.is_some()).await;
    let reason = state.problem.unwrap();
    assert!(
        state.ports.is_empty() && reason.contains("left to the program that used it last"),
        "{reason}"
    );
    let _late = TcpListener::bind(("0.0.0.0", port)).await.expect("it can start");
    world.stop().await;
}
