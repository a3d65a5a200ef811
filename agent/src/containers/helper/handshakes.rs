//! Holds a container's handshakes with its neighbors, until the agent has decided on each.
//!
//! The container's queue exists for as long as the agent's connection. Without it, handshakes
//! complete at once, and the connections wait in the listener's backlog for the next agent.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use mesh_core::intercept::{HOLD_QUEUES, HelperEvent, HelperRequest};
use rustix::net::RecvFlags;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Interest};
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::net::{UdpSocket, UnixStream};

use super::network::Network;
use super::table::ContainerTable;
use crate::containers::rules::{HoldAction, iptables_hold};
use crate::firewall::queue::HandshakeQueue;

const VERDICT_BYTES_MAX: u64 = 1 << 10;

/// Serves the agent's session for the container `key`, once an earlier session has ended.
pub(super) async fn serve(
    table: &ContainerTable, key: &str, mut stream: UnixStream,
) -> io::Result<()> {
    let Ok(network) = table.network(key) else { return Ok(()) };
    let (mut input, mut output) = stream.split();
    let _turn = tokio::select! {
        turn = network.queue_turn.lock() => turn,
        _ = input.read_u8() => return Ok(()),
    };
    let queue = match open(&network, table.hold_action).await {
        Ok(queue) => queue,
        Err(error) => return send(&mut output, &HelperEvent::Done(Err(error.to_string()))).await,
    };
    let _released = AcceptOnDrop(&queue);
    tokio::select! {
        result = report_held(&queue, output) => result,
        result = release_decided(&queue, input) => result,
    }
}

/// Completes the held handshakes, also when the helper exits. The kernel would drop them.
struct AcceptOnDrop<'a>(&'a HandshakeQueue);

impl Drop for AcceptOnDrop<'_> {
    fn drop(&mut self) {
        self.0.accept_all();
    }
}

async fn open(network: &Network, action: HoldAction) -> io::Result<HandshakeQueue> {
    let queue = network.inside(HandshakeQueue::open).map_err(io::Error::other)?;
    if action == HoldAction::Mark {
        for (program, rule) in iptables_hold() {
            let run = async |verb| network.change_iptables(program, verb, &rule).await;
            let is_missing = run("-C").await.is_err();
            // Some kernels have no IPv6.
            if is_missing
                && let Err(error) = run("-I").await
                && program == "iptables-nft"
            {
                return Err(error);
            }
        }
    }
    // Waiting for a queue that is taken would block the helper's only thread.
    queue.bind_within(HOLD_QUEUES.start..HOLD_QUEUES.start + 1, Duration::ZERO)?;
    Ok(queue)
}

async fn report_held(queue: &HandshakeQueue, mut output: WriteHalf<'_>) -> io::Result<()> {
    // Tokio only waits for the netlink socket, as for any datagram socket.
    let socket = std::net::UdpSocket::from(queue.as_fd().try_clone_to_owned()?);
    let socket = socket.set_nonblocking(true).and_then(|()| UdpSocket::from_std(socket))?;
    loop {
        let receive = || queue.receive(RecvFlags::DONTWAIT);
        // An error means that the socket's buffer was full, and those handshakes have completed.
        if let Ok(Some(handshake)) = socket.async_io(Interest::READABLE, receive).await {
            send(&mut output, &HelperEvent::Held(handshake)).await?;
        }
    }
}

async fn release_decided(queue: &HandshakeQueue, input: ReadHalf<'_>) -> io::Result<()> {
    let mut input = BufReader::new(input);
    loop {
        let mut line = Vec::new();
        (&mut input).take(VERDICT_BYTES_MAX).read_until(b'\n', &mut line).await?;
        match serde_json::from_slice(&line)? {
            HelperRequest::Accept(handshake) => queue.release(handshake, true),
            HelperRequest::Refuse(handshake) => queue.release(handshake, false),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

async fn send(output: &mut WriteHalf<'_>, event: &HelperEvent) -> io::Result<()> {
    output.write_all((serde_json::to_string(event)? + "\n").as_bytes()).await
}
