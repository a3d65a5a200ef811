//! Identifies the process behind a connection to a Unix socket.
//!
//! A user ID means the same only in this network namespace, because containers reuse the numbers. A
//! process ID can be reused, unless a pidfd shows that its process still runs.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use mesh_sys::unix_peer::{cgroup_id, network_cookie, peer_process};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{AttestedCaller, Caller, CallerCgroup, CallerRule, Callers, CgroupLookup, resolve};

const CGROUPS_SEARCHED_MAX: usize = 65_536;

/// What the kernel said about a client when it connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UnixClient {
    /// Its user.
    pub uid: u32,
    /// The cookie of its network namespace, if that is another than the agent's.
    pub foreign_network: Option<u64>,
    cgroup_id: Option<u64>,
    /// Whether only a rule with a unit counts.
    needs_unit: bool,
    /// Whether only a rule with a user counts.
    needs_user: bool,
}

impl Callers {
    /// Asks the kernel about the client of `accepted`. On kernels before 6.13 this blocks the thread.
    ///
    /// # Errors
    /// Fails if the client is gone.
    pub fn unix_client(&self, accepted: &tokio::net::UnixStream) -> io::Result<UnixClient> {
        let (credentials, process) = (accepted.peer_cred()?, peer_process(accepted)?);
        let search = || {
            let found = cgroup_of(self.cgroup_root()?, credentials.pid().filter(|pid| *pid > 0)?);
            found.filter(|_| process.as_ref().is_none_or(is_running))
        };
        let cgroup_id = process.as_ref().and_then(cgroup_id).or_else(search);
        let (own, theirs) =
            (network_cookie(UnixDatagram::unbound()?).ok(), network_cookie(accepted).ok());
        Ok(UnixClient {
            uid: credentials.uid(),
            foreign_network: theirs.filter(|_| theirs != own),
            cgroup_id,
            needs_unit: own.is_none() || theirs != own,
            needs_user: process.is_none(),
        })
    }

    /// Returns who `client` is by the current rules.
    pub fn identify_unix(&self, client: &UnixClient) -> Caller {
        let rule_index = self.rule_index.load();
        let found = rule_index.find(client.cgroup_id, false);
        resolve_strictly(client, CgroupLookup::place(found.as_ref()), &rule_index.rules)
    }

    /// Tells `mesh status` that `client` was refused for `reason`.
    pub fn report_refused(&self, client: &UnixClient, reason: String) {
        client.cgroup_id.into_iter().for_each(|id| self.refusals.note_cgroup(client.uid, id));
        self.record_refusal(Some(client.uid), reason);
    }
}

/// Returns a service only if the rules that count for `client` agree with all rules. Leaving one out
/// could let a weaker rule of another service match.
fn resolve_strictly(client: &UnixClient, place: CallerCgroup<'_>, rules: &[CallerRule]) -> Caller {
    let caller = AttestedCaller { uid: client.uid, place };
    let counts = |rule: &&CallerRule| {
        (rule.unit.is_some() || !client.needs_unit) && (rule.uid.is_some() || !client.needs_user)
    };
    let counted = Vec::from_iter(rules.iter().filter(counts).cloned());
    match resolve(caller, rules) {
        found @ Caller::Service(_) if found != resolve(caller, &counted) => {
            Caller::Other { uid: client.uid }
        }
        found => found,
    }
}

fn is_running(process: impl AsFd) -> bool {
    poll(&mut [PollFd::new(&process, PollFlags::IN)], Some(&Timespec::default())) == Ok(0)
}

/// Returns the ID of the cgroup that lists `pid`. The unit hides the process's own files.
fn cgroup_of(root: &Path, pid: i32) -> Option<u64> {
    let (mut folders, pid) = (vec![root.to_owned()], pid.to_string());
    for _ in 0..CGROUPS_SEARCHED_MAX {
        let folder = folders.pop()?;
        let listed = std::fs::read_to_string(folder.join("cgroup.procs")).unwrap_or_default();
        if listed.lines().any(|line| line == pid) {
            return Some(std::fs::metadata(folder).ok()?.ino());
        }
        let entries = std::fs::read_dir(&folder).into_iter().flatten().flatten();
        folders.extend(
            entries
                .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
                .map(|entry| entry.path()),
        );
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;
    use crate::attest::Uid;

    #[tokio::test]
    async fn search_for_older_kernels_finds_the_cgroup_that_a_pidfd_names() {
        let (callers, (accepted, _client)) =
            (Callers::new(None, Vec::new()).unwrap(), tokio::net::UnixStream::pair().unwrap());
        let client = callers.unix_client(&accepted).unwrap();
        assert_eq!(
            (client.uid, client.foreign_network),
            (rustix::process::geteuid().as_raw(), None)
        );
        if let Some(root) = callers.cgroup_root() {
            let found = cgroup_of(root, std::process::id().try_into().unwrap());
            assert_eq!(found.unwrap(), client.cgroup_id.unwrap());
        }
    }

    #[test]
    fn weak_evidence_needs_the_stronger_rule_and_never_selects_another_service() {
        let unit = "/system.slice/web.service";
        let rule = |service: &str, has_unit: bool, has_user: bool| CallerRule {
            service: service.parse().unwrap(),
            unit: has_unit.then(|| unit.parse().unwrap()),
            uid: has_user.then_some(Uid::Known(7)),
        };
        let is_web = |needs_unit, needs_user, rules: &[CallerRule]| {
            let client = UnixClient {
                uid: 7,
                foreign_network: None,
                cgroup_id: None,
                needs_unit,
                needs_user,
            };
            match resolve_strictly(&client, CallerCgroup::At(unit), rules) {
                Caller::Service(service) => service.as_str() == "web" || panic!("it is {service}"),
                _ => false,
            }
        };
        assert!(is_web(false, true, &[rule("web", false, true)]));
        assert!(!is_web(true, false, &[rule("web", false, true)]));
        assert!(is_web(true, false, &[rule("web", true, false)]));
        assert!(!is_web(false, true, &[rule("web", true, false), rule("other", false, true)]));
        assert!(is_web(true, true, &[rule("web", true, true)]));
    }
}
