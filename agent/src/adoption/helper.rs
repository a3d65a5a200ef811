//! A blocking connection to the firewall helper.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mesh_core::intercept::{HelperEvent, HelperRequest};

use crate::firewall;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Connects on first use, and again after a failure.
#[derive(Debug, Default)]
pub(super) struct HelperClient(Option<BufReader<UnixStream>>);

impl HelperClient {
    /// Returns the events that precede the result of `request`.
    pub(super) fn ask(&mut self, request: &HelperRequest) -> io::Result<Vec<HelperEvent>> {
        let connect = || firewall::connect(&firewall::socket_path()).map(BufReader::new);
        let mut stream = self.0.take().map_or_else(connect, Ok)?;
        stream.get_ref().set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.get_ref().set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.get_mut().write_all((serde_json::to_string(request)? + "\n").as_bytes())?;
        let mut events = Vec::new();
        loop {
            let line = (&mut stream).lines().next();
            match serde_json::from_str(&line.ok_or_else(|| io::Error::other("it has exited"))??)? {
                HelperEvent::Done(result) => {
                    self.0 = Some(stream);
                    return result.map(|()| events).map_err(io::Error::other);
                }
                event => events.push(event),
            }
        }
    }
}
