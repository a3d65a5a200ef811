//! Notices when the host's resolver stops forwarding mesh names to the agent.

use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_core::remedy;
use tokio::time::sleep;

/// The interface to which `mesh-names.service` attaches the agent as a DNS server.
const INTERFACE: &str = "/sys/class/net/mesh0";

/// The address of systemd-resolved's stub.
const RESOLVED: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 53));

/// The pause between two lookups, and that while the host's resolver has never known a mesh name.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(5);
const UNUSED_INTERVAL: Duration = Duration::from_secs(60);
const FAILURES_MIN: u32 = 2;

/// Looks up a `name_in_use` as a program would, and reports if that worked once and no longer does.
/// It asks only a name server on this host, so that no name leaves it.
pub(crate) async fn watch(
    name_in_use: impl Fn() -> Option<String>, report: impl Fn(Option<Condition>),
) {
    let (mut has_worked, mut failures) = (false, 0_u32);
    loop {
        sleep(LOOKUP_INTERVAL).await;
        let settings = async { tokio::fs::read_to_string("/etc/resolv.conf").await.ok() };
        let asked = match name_in_use() {
            Some(name) => settings.await.and_then(|text| local_server(&text)).map(|it| (name, it)),
            None => None,
        };
        let Some((name, server)) = asked else {
            report(None);
            continue;
        };
        let resolves = tokio::net::lookup_host((name.as_str(), 0)).await.is_ok();
        (has_worked, failures) = (has_worked || resolves, if resolves { 0 } else { failures + 1 });
        report((has_worked && failures >= FAILURES_MIN).then(|| {
            let message = format!("its resolver at {server} no longer resolves mesh names");
            let fix = if server == RESOLVED {
                remedy::restart_resolver()
            } else {
                remedy::repair_resolver()
            };
            Condition::outage("resolver_failing", None, message, fix.into())
        }));
        if !has_worked {
            sleep(UNUSED_INTERVAL).await;
        }
    }
}

/// Returns the first name server in `resolv.conf`, if it is on this host.
fn local_server(settings: &str) -> Option<IpAddr> {
    let first = settings.lines().find_map(|line| line.strip_prefix("nameserver"))?;
    first.trim().parse().ok().filter(IpAddr::is_loopback)
}

/// Returns the warning for a host that `lacks_aliases`, if its resolver knows mesh names.
pub(crate) fn loopback_in_containers(
    is_resolver: bool, lacks_aliases: impl FnOnce() -> bool,
) -> Option<Condition> {
    ((is_resolver || Path::new(INTERFACE).exists()) && lacks_aliases()).then(|| {
        let message = "a container outside the mesh that calls a mesh name reaches itself";
        Condition::warning(
            "container_names",
            None,
            message.to_owned(),
            remedy::route_aliases().into(),
        )
    })
}

/// Whether local programs have resolved names while the interface existed.
#[derive(Debug, Default)]
pub(crate) struct ResolverWatch(AtomicBool);

impl ResolverWatch {
    /// Returns the outage if the interface has gone. `is_used` says whether names were looked up.
    pub(crate) fn check(&self, is_used: bool) -> Option<Condition> {
        self.judge(is_used, Path::new(INTERFACE).exists())
    }

    fn judge(&self, is_used: bool, exists: bool) -> Option<Condition> {
        let was_used = self.0.fetch_or(is_used && exists, Ordering::Relaxed);
        (was_used && !exists).then(|| {
            let message = "its programs have looked up mesh names, which no longer resolve";
            let fix = remedy::start_names();
            Condition::outage("names_stopped", None, message.to_owned(), fix.into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_loss_of_a_used_interface_is_reported() {
        let watch = ResolverWatch::default();
        let steps = [
            (true, false),
            (false, true),
            (false, false),
            (true, true),
            (true, false),
            (true, true),
        ];
        let reported = steps.map(|(is_used, exists)| watch.judge(is_used, exists).is_some());
        assert_eq!(reported, [false, false, false, false, true, false]);
    }
}
