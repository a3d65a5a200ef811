//! The agent's part of `mesh service exec`: it logs the command and says how to be identified as a service.
//!
//! Nothing is granted here. The proxy identifies the command by the same rules as any other
//! process, and it takes root's privileges to enter a unit's cgroup or to become another user.

use std::path::Path;

use mesh_core::name::ServiceName;
use mesh_core::unit::UnitPath;
use mesh_proxy::attest::{AttestedCaller, Caller, CallerCgroup, CallerRule, Uid, resolve};
use serde::Serialize;

use super::SocketService;
use super::instance_ops::json;
use crate::accounts;

/// How much of a client's text is logged, in characters.
const LOGGED_CHARS_MAX: usize = 256;

/// The response to `Exec`. Without a unit and a user, only its upstream ports identify the service.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct ExecTarget<'a> {
    cgroup_root: Option<&'a Path>,
    unit: Option<&'a UnitPath>,
    uid: Option<u32>,
    gid: Option<u32>,
    /// The key of a container's network.
    #[serde(skip_serializing_if = "Option::is_none")]
    container: Option<&'a str>,
}

impl SocketService {
    /// Logs that `program` runs as `service`, and returns what identifies it as that service.
    pub(super) fn exec(
        &self, service: &ServiceName, program: &str, sudo_user: Option<&str>,
    ) -> Result<serde_json::Value, String> {
        let host = self.host.borrow().clone();
        let own = host.instances.values().filter(|instance| instance.service == *service);
        let instances = Vec::from_iter(own);
        if instances.is_empty() {
            return Err(format!(
                "{service} is not a service of this host\n  hint: `mesh service list` shows its services"
            ));
        }
        let rules = self.callers.rules();
        let mut declared = instances.iter().filter(|instance| instance.registration.is_none());
        let container = declared.find_map(|instance| instance.network());
        let mut target = match find_target(service, &rules) {
            Some(target) => target,
            None if container.is_some() => ExecTarget { container, ..ExecTarget::default() },
            None if instances
                .iter()
                .all(|instance| instance.unit.is_none() && instance.user.is_none()) =>
            {
                ExecTarget::default()
            }
            None => {
                return Err(format!(
                    "no process is identified as {service}: its user is unknown, or its unit and user identify another service\n  hint: see `mesh service list`"
                ));
            }
        };
        target.cgroup_root = self.callers.cgroup_root();
        target.gid = target.uid.and_then(accounts::primary_group);
        // A warning, so that the record also exists at the log level `warn`.
        tracing::warn!(
            %service,
            program = ?truncate(program),
            sudo_user = ?truncate(sudo_user.unwrap_or_default()),
            "root runs a command as a service with mesh service exec"
        );
        json(&target)
    }
}

/// Returns a unit and user with which a process that root starts is identified as `service`. Pure.
fn find_target<'a>(service: &ServiceName, rules: &'a [CallerRule]) -> Option<ExecTarget<'a>> {
    rules.iter().filter(|rule| rule.service == *service).find_map(|rule| {
        let uid = match rule.uid {
            Some(Uid::Known(uid)) => Some(uid),
            Some(Uid::Unknown) => return None,
            None => None,
        };
        let unit = rule.unit.as_ref();
        let cgroup = unit.map_or(CallerCgroup::Elsewhere, |unit| CallerCgroup::At(unit.as_str()));
        let caller = resolve(AttestedCaller { uid: uid.unwrap_or(0), place: cgroup }, rules);
        let is_identified = caller == Caller::Service(service.clone());
        is_identified.then_some(ExecTarget { unit, uid, ..ExecTarget::default() })
    })
}

fn truncate(text: &str) -> String {
    text.chars().take(LOGGED_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(service: &str, unit: &str, uid: Option<Uid>) -> CallerRule {
        CallerRule { service: service.parse().unwrap(), unit: unit.parse().ok(), uid }
    }

    #[test]
    fn target_is_identified_as_the_service_or_there_is_none() {
        let (unit, path) = ("web.service", Some("/system.slice/web.service"));
        let (shop, root) = (Some(Uid::Known(7)), Some(Uid::Known(0)));
        let cases = [
            ("unit", vec![rule("web", unit, None)], Some((path, None))),
            ("user", vec![rule("web", "", shop)], Some((None, Some(7)))),
            ("both", vec![rule("web", unit, shop)], Some((path, Some(7)))),
            ("no rule", vec![rule("db", unit, None)], None),
            ("unresolved user", vec![rule("web", "", Some(Uid::Unknown))], None),
            ("ambiguous", vec![rule("web", unit, None), rule("db", unit, None)], None),
            ("outranked", vec![rule("web", unit, None), rule("db", unit, root)], None),
            (
                "second instance",
                vec![rule("web", unit, None), rule("db", unit, root), rule("web", "", shop)],
                Some((None, Some(7))),
            ),
        ];
        for (name, rules, want) in cases {
            let target = find_target(&"web".parse().unwrap(), &rules);
            let got = target.map(|target| (target.unit.map(UnitPath::as_str), target.uid));
            assert_eq!(got, want, "case: {name}");
        }
    }
}
