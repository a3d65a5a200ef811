//! Reports where the host's declarations do not match its processes: a unit that does not run, and a
//! caller that belongs to no service.

use std::sync::Arc;
use std::time::Duration;

use mesh_core::api::Condition;
use mesh_proxy::attest::Callers;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::health::is_unit_running;
use crate::registry::{Host, Instance};
use crate::status::StatusRegistry;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of stopped units that are reported.
const UNITS_MAX: usize = 8;

/// Keeps the notices in `status` current. Never returns.
pub(super) async fn report(
    host: watch::Receiver<Arc<Host>>, callers: Arc<Callers>, status: Arc<StatusRegistry>,
) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let (state, callers) = (host.borrow().clone(), Arc::clone(&callers));
        let collect = spawn_blocking(move || {
            let mut notices = callers.refusal_notices();
            if let Some(root) = callers.cgroup_root() {
                notices.extend(stopped_units(&state, |unit| is_unit_running(root, unit)));
            }
            notices
        });
        // An error can only be a panic, which is already logged.
        let notices = collect.await.unwrap_or_default();
        status.report_all("processes", notices);
    }
}

/// Returns a notice for each instance that gets requests although its unit does not run. Pure.
fn stopped_units(host: &Host, is_running: impl Fn(&str) -> bool) -> Vec<Condition> {
    let notice = |declared: &Arc<Instance>| {
        let is_always_healthy = declared.checks.is_empty()
            && !declared.is_client_only()
            && !declared.is_slot()
            && declared.out.is_none();
        let unit =
            declared.unit.as_deref().filter(|unit| is_always_healthy && !is_running(unit))?;
        let message = format!(
            "{} counts as healthy only because it has no check: its unit {unit} is not running, or is misspelled",
            declared.id
        );
        Some(Condition::notice("unit_not_running", Some(declared.service.clone()), message))
    };
    host.instances.values().filter_map(notice).take(UNITS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::registry::tests::host;

    #[test]
    fn only_an_unchecked_endpoint_with_a_stopped_unit_is_reported() {
        let cases = [
            ("port = 80\nunit = 'wbe.service'", 1),
            ("port = 80\nunit = 'web.service'", 0),
            ("port = 80\nunit = 'wbe.service'\ncheck = [{ tcp = true }]", 0),
            ("unit = 'wbe.service'", 0),
            ("port = 80", 0),
        ];
        for (keys, want) in cases {
            let state = host(&format!("[instance.web]\nservice = 'web'\n{keys}"));
            let notices = stopped_units(&state, |unit| unit == "web.service");
            assert_eq!(notices.len(), want, "{keys}");
        }
    }
}
