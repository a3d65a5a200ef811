//! Replays the connections that were made by host name, if their names get another meaning.

use super::Review;
use crate::api::{PlanFinding, PlanVerdict};
use crate::plan::caller_name;
use crate::plan::egress::{dialed_hosts, target};

impl Review<'_> {
    pub(super) fn hosts(&self) {
        let (old_index, new_index) = (self.before.host_index(), self.after.host_index());
        if old_index == new_index {
            return;
        }
        self.targets.borrow_mut().insert(target());
        for dialed in dialed_hosts(self.seen.history, self.seen.coverage.from) {
            let (caller, host, may_pass) = (dialed.caller, &dialed.host, dialed.may_pass);
            let old = self.before.service_of_host(&old_index, caller, host, may_pass);
            let new = self.after.service_of_host(&new_index, caller, host, may_pass);
            let passed = old.as_ref().map_or(may_pass, |(_, is_allowed)| *is_allowed);
            let (verdict, fate) = match new {
                _ if !passed => continue,
                // The replay of that service's rules covers it.
                Some((service, _)) if old.is_some_and(|(old, _)| old == service) => continue,
                Some((service, false)) => {
                    (PlanVerdict::Breaks, format!("be denied by the rules of {service}"))
                }
                Some((service, true)) if self.after.egress_gateway(&service).is_none() => continue,
                Some((service, true)) => match self.after.usable_egress_gateways(&service) {
                    0 => (PlanVerdict::Breaks, format!("find no egress gateway of {service}")),
                    _ => {
                        (PlanVerdict::Unknown, "use a gateway, which has not been tried".to_owned())
                    }
                },
                None if may_pass => continue,
                None => (PlanVerdict::Breaks, "match no external service".to_owned()),
            };
            let id = format!("egress/{}/{host}", caller_name(self.before, caller));
            let message = format!("connections like {} recorded ones would {fate}", dialed.count);
            self.report(PlanFinding::new(id, verdict, message));
        }
    }
}
