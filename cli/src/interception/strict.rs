//! Finds a program that a strict port would cut off, because it has the same port on another
//! address of the host.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use mesh_core::api::OwnedSocket;
use mesh_proxy::attest::SocketLister;
use mesh_sys::sock_diag::TcpState;

use crate::error::CliError;

/// The addresses and ports that strict instances declare.
#[derive(Clone, Debug, Default)]
pub(crate) struct StrictAddresses(BTreeSet<SocketAddr>);

impl StrictAddresses {
    pub(super) fn insert(&mut self, address: SocketAddr) {
        self.0.insert(address);
    }

    /// # Errors
    /// Fails if another unit listens on the port of a strict instance, at an address that no strict
    /// instance declares.
    pub(crate) fn check_other_listeners(&self) -> Result<(), CliError> {
        let listening = SocketLister::open().and_then(|mut all| all.look(TcpState::LISTEN));
        let Some((own, other)) = self.find_shared_port(&listening.unwrap_or_default()) else {
            return Ok(());
        };
        Err(CliError::Refused(format!(
            "nothing was changed: plaintext = \"strict\" for {own} closes that port on every \
             address, and another unit listens on {other}\n  hint: declare that unit as a strict \
             instance with its address too, or give it another port"
        )))
    }

    /// Returns the address of a strict instance, and that of the other unit.
    fn find_shared_port(&self, listening: &[OwnedSocket]) -> Option<(SocketAddr, SocketAddr)> {
        let reachable = listening.iter().filter(|socket| !socket.local.ip().is_loopback());
        let (strict, others): (Vec<&OwnedSocket>, Vec<_>) =
            reachable.partition(|socket| self.0.contains(&socket.local));
        strict.into_iter().find_map(|own| {
            let mut on_port = others.iter().filter(|other| other.local.port() == own.local.port());
            Some((own.local, on_port.find(|other| other.unit != own.unit)?.local))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_undeclared_listener_of_another_unit_is_cut_off() {
        let socket = |unit: &str, local: &str| OwnedSocket {
            unit: Some(unit.to_owned()),
            local: local.parse().unwrap(),
            remote: "0.0.0.0:0".parse().unwrap(),
        };
        let (own, other) = (socket("a", "10.0.0.1:80"), socket("b", "10.0.0.2:80"));
        let mut strict = StrictAddresses([own.local].into());
        let mut listening = vec![own.clone(), socket("a", "10.0.0.3:80")];
        listening.extend([socket("b", "10.0.0.1:81"), socket("b", "127.0.0.1:80")]);
        assert_eq!(strict.find_shared_port(&listening), None);
        listening = vec![own.clone(), other.clone()];
        assert_eq!(strict.find_shared_port(&listening), Some((own.local, other.local)));
        strict.insert(other.local);
        assert_eq!(strict.find_shared_port(&listening), None);
    }
}
