//! Sends notifications to systemd (`sd_notify`). Does nothing without `NOTIFY_SOCKET`.

use std::ffi::OsStr;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use sd_notify::NotifyState;

#[doc(hidden)]
pub use crate::compat::notify_aliases::*;
use crate::limits::notify::{ONE_SHOT_TIMEOUT, REPEATED_TIMEOUT};

/// Notifies systemd that the daemon is ready.
pub fn ready() {
    send(&[NotifyState::Ready], ONE_SHOT_TIMEOUT);
}

/// Notifies systemd that the daemon is stopping.
pub fn stopping() {
    send(&[NotifyState::Stopping], ONE_SHOT_TIMEOUT);
}

/// Notifies systemd that the daemon is reloading. Call `ready` when it has finished.
pub fn reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => send(&[NotifyState::Reloading, now], ONE_SHOT_TIMEOUT),
        Err(error) => tracing::warn!(%error, "cannot read the monotonic clock"),
    }
}

/// Notifies systemd that the successor `pid` has become the main process.
pub fn main_pid(pid: u32) {
    send(&[NotifyState::MainPid(pid)], ONE_SHOT_TIMEOUT);
}

/// Returns whether systemd accepts notifications from this process.
pub fn is_enabled() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Stores a copy of `socket` in systemd as `name`, for the next process
/// (sd_pid_notify_with_fds(3)).
///
/// # Errors
/// Fails if the notification cannot be sent.
pub fn store_fd(name: &str, socket: BorrowedFd<'_>) -> io::Result<()> {
    // Without FDPOLL=0, systemd would poll the socket and discard it on an error.
    send_checked(&format!("FDSTORE=1\nFDNAME={name}\nFDPOLL=0\n"), &[socket])
}

/// Removes the socket `name` from systemd's store, which closes systemd's copy.
///
/// # Errors
/// Fails if the notification cannot be sent.
pub fn remove_fd(name: &str) -> io::Result<()> {
    send_checked(&format!("FDSTOREREMOVE=1\nFDNAME={name}\n"), &[])
}

fn send_checked(lines: &str, sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
    let socket_path = std::env::var_os("NOTIFY_SOCKET");
    socket_path
        .map_or(Ok(()), |socket_path| send_datagram(&socket_path, lines, sockets, ONE_SHOT_TIMEOUT))
}

/// Shows `text` in `systemctl status`, as one line.
pub fn status(text: &str) {
    let line = text.replace(['\n', '\r'], " ");
    send(&[NotifyState::Status(&line)], REPEATED_TIMEOUT);
}

/// The watchdog's timeout after [`hasten_watchdog`].
const HASTENED_WATCHDOG: Duration = Duration::from_secs(12);

/// Has systemd end this service within 12 seconds if it freezes, for as long as the service runs.
pub fn hasten_watchdog() {
    static HASTENED: std::sync::Once = std::sync::Once::new();
    if sd_notify::watchdog_enabled().is_some_and(|limit| limit > HASTENED_WATCHDOG) {
        let limit = NotifyState::WatchdogUsec(HASTENED_WATCHDOG.as_micros() as u32);
        HASTENED.call_once(|| send(&[limit], ONE_SHOT_TIMEOUT));
    }
}

/// Pings the systemd watchdog often enough for either timeout, whenever `healthy` returns true.
///
/// Returns immediately if no watchdog is configured, and otherwise runs until dropped.
pub async fn watchdog<F: Future<Output = bool>>(healthy: impl Fn() -> F) {
    let Some(limit) = sd_notify::watchdog_enabled() else { return };
    // An earlier process of the service may have hastened it.
    let limit = limit.min(HASTENED_WATCHDOG / 2);
    let mut ticks = tokio::time::interval((limit / 3).max(Duration::from_millis(1)));
    loop {
        ticks.tick().await;
        if healthy().await {
            send(&[NotifyState::Watchdog], REPEATED_TIMEOUT);
        } else {
            tracing::warn!("unhealthy, skipping the systemd watchdog ping");
        }
    }
}

/// Sends a notification. Failures are only logged, because systemd has its own timeouts.
fn send(state: &[NotifyState<'_>], timeout: Duration) {
    let Some(socket_path) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let lines: String = state.iter().map(|one| format!("{one}\n")).collect();
    match send_datagram(&socket_path, &lines, &[], timeout) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::WouldBlock && timeout == REPEATED_TIMEOUT => {
            tracing::debug!("systemd is not reading notifications");
        }
        Err(error) => tracing::warn!(%error, "cannot notify systemd"),
    }
}

/// Sends `lines` and copies of `sockets` to the socket at `socket_path`, which is abstract if it begins
/// with `@`.
///
/// If systemd stops reading, its socket fills up and a plain send would block a shared thread
/// forever. This waits for at most `timeout`.
fn send_datagram(
    socket_path: &OsStr, lines: &str, sockets: &[BorrowedFd<'_>], timeout: Duration,
) -> io::Result<()> {
    let address = match socket_path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket_path)?,
    };
    let socket = UnixDatagram::unbound()?;
    match timeout {
        Duration::ZERO => socket.set_nonblocking(true)?,
        timeout => socket.set_write_timeout(Some(timeout))?,
    }
    socket.connect_addr(&address)?;
    mesh_sys::fd_pass::send_fds(&socket, lines.as_bytes(), sockets).map(drop)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use std::sync::mpsc;

    use super::*;

    #[test]
    fn notifications_arrive_and_a_full_socket_does_not_block() {
        let home = tempfile::tempdir().unwrap();
        let socket_path = home.path().join("notify");
        let socket = UnixDatagram::bind(&socket_path).unwrap();
        let (say, heard) = mpsc::channel();
        // Use a separate thread, so that blocking forever fails the test.
        std::thread::spawn(move || {
            let status = |number| {
                send_datagram(
                    socket_path.as_os_str(),
                    &format!("STATUS={number}\n"),
                    &[],
                    REPEATED_TIMEOUT,
                )
            };
            let told =
                (0..).find_map(|number| status(number).err().map(|error| (number, error.kind())));
            let once = send_datagram(
                socket_path.as_os_str(),
                "STOPPING=1\n",
                &[],
                Duration::from_millis(50),
            );
            say.send((told, once.map_err(|error| error.kind())))
        });
        let (told, once) =
            heard.recv_timeout(Duration::from_secs(20)).expect("the sender is blocked");
        let (told, error) = told.unwrap();
        assert_eq!((error, once), (io::ErrorKind::WouldBlock, Err(io::ErrorKind::WouldBlock)));
        assert!(told > 0, "no notification was sent");
        let mut buffer = [0; 64];
        for number in 0..told {
            let len = socket.recv(&mut buffer).unwrap();
            assert_eq!(buffer[..len], *format!("STATUS={number}\n").as_bytes());
        }
    }

    #[tokio::test]
    async fn nothing_happens_outside_of_systemd() {
        if std::env::var_os("NOTIFY_SOCKET").is_some() {
            return;
        }
        ready();
        status("two\nlines");
        stopping();
        watchdog(async || true).await;
    }
}
