//! Authorizes users of the agent's socket: root, the agent's own user, and members of the socket's
//! group.

/// The kernel-attested credentials of a connection's peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerCredentials {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
}

/// The socket's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SocketOwner {
    pub(crate) uid: u32,
    /// The group that may also use the socket.
    pub(crate) gid: Option<u32>,
}

/// Checks whether `peer` may use the socket. `is_member` tests group membership, and is only called
/// if nothing else decides.
pub(crate) fn authorize(
    peer: PeerCredentials, owner: SocketOwner, is_member: impl FnOnce(u32, u32) -> bool,
) -> Result<(), String> {
    if peer.uid == 0 || peer.uid == owner.uid {
        return Ok(());
    }
    if owner.gid.is_some_and(|gid| peer.gid == gid || is_member(peer.uid, gid)) {
        return Ok(());
    }
    let uid = peer.uid;
    Err(format!("user {uid} may not use this socket, expected root or a member of group mesh"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_agent_user_and_group_are_authorized() {
        let owner = SocketOwner { uid: 900, gid: Some(990) };
        let ask = |uid, gid| {
            authorize(PeerCredentials { uid, gid }, owner, |uid, gid| uid == 1000 && gid == 990)
        };
        assert!(ask(0, 0).is_ok());
        assert!(ask(900, 900).is_ok());
        assert!(ask(1001, 990).is_ok(), "primary group");
        assert!(ask(1000, 1000).is_ok(), "listed member");
        assert!(ask(1001, 1001).is_err());
        let ungrouped = SocketOwner { uid: 900, gid: None };
        assert!(
            authorize(PeerCredentials { uid: 1000, gid: 1000 }, ungrouped, |_, _| true).is_err()
        );
    }
}
