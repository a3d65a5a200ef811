//! Clients that hold idle connections must not lock others out of a listener.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;

use super::hostile_peers::{hostile_link, sni};
use super::world::{Client, Setup, World};

const CONNECTIONS_MAX: usize = 32;
/// Less than the idle connections would need to time out, at 5 s or more for each batch.
const WITHIN: Duration = Duration::from_secs(9);

async fn small_world() -> World {
    World::with_setup(Setup { connections_max: CONNECTIONS_MAX, ..Setup::default() }).await
}

/// Opens three times as many connections as a listener takes, from another address.
async fn flood(address: SocketAddr) -> Vec<TcpStream> {
    let mut idle = Vec::new();
    for _ in 0..3 * CONNECTIONS_MAX {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        idle.push(socket.connect(address).await.unwrap());
    }
    idle
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unfinished_handshakes_do_not_fill_the_inbound_port() {
    let world = small_world().await;
    let idle = flood(world.n2.handle.inbound()).await;
    let name = sni(&world, "orders");
    let link = timeout(WITHIN, hostile_link(&world, &name, "orders")).await;
    drop((link.expect("the handshake completes"), idle));
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn callers_that_are_no_service_do_not_fill_the_http_listener() {
    let world = small_world().await;
    let address = world.n1.handle.http().unwrap();
    let idle = flood(address).await;
    // The workers count connections in no fixed order, so the flood may still evict this client.
    let is_served = async || Client::open(address).await.get("/").await.is_some();
    timeout(WITHIN, async { while !is_served().await {} }).await.expect("a response");
    drop(idle);
    world.stop().await;
}
