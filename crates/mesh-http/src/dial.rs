//! Opens TCP connections without losing what a server sends just before it resets.

use std::io;
use std::net::SocketAddr;

use rustix::io::Errno;
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType};
use tokio::io::Interest;
use tokio::net::TcpStream;

/// Connects to `to`, from the local address `source` if there is one.
///
/// A server may accept, write and reset before this task runs again. `TcpStream::connect` would
/// then fail. Here the stream yields those bytes first, and the reset after them.
///
/// # Errors
/// Fails if the socket cannot be bound or connected.
pub async fn dial(source: Option<SocketAddr>, to: SocketAddr) -> io::Result<TcpStream> {
    let family = if to.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = net::socket_with(family, SocketType::STREAM, flags, None)?;
    if let Some(source) = source {
        if source.port() != 0 {
            set_socket_reuseaddr(&socket, true)?;
        }
        net::bind(&socket, &source)?;
    }
    dial_with(socket, to).await
}

/// Like [`dial`], on a non-blocking `socket`.
///
/// # Errors
/// Fails if the socket cannot be connected.
pub async fn dial_with(socket: std::os::fd::OwnedFd, to: SocketAddr) -> io::Result<TcpStream> {
    net::sockopt::set_socket_oobinline(&socket, true)?;
    match net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => {}
        Err(error) => return Err(error.into()),
    }
    let stream = TcpStream::from_std(socket.into())?;
    if stream.ready(Interest::WRITABLE).await?.is_write_closed() {
        // This reports the socket's error, unless there are bytes to read before it.
        net::recv(&stream, &mut [0], RecvFlags::PEEK)?;
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::pin::pin;
    use std::time::Duration;

    use futures_util::FutureExt;
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn bytes_before_an_early_reset_are_kept_and_a_closed_port_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut dialing = pin!(dial(None, address));
        assert!(dialing.as_mut().now_or_never().is_none());
        let (mut server, _) = listener.accept().unwrap();
        server.write_all(b"too many clients").unwrap();
        net::sockopt::set_socket_linger(&server, Some(Duration::ZERO)).unwrap();
        drop(server);
        let mut received = Vec::new();
        let end = dialing.await.unwrap().read_to_end(&mut received).await.unwrap_err();
        assert_eq!(received, b"too many clients");
        assert_eq!(end.kind(), io::ErrorKind::ConnectionReset);

        let unused = tokio::net::TcpSocket::new_v4().unwrap();
        unused.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let refusal = dial(None, unused.local_addr().unwrap()).await.unwrap_err();
        assert_eq!(refusal.kind(), io::ErrorKind::ConnectionRefused);
    }
}
