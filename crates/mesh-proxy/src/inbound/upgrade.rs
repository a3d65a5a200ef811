//! Decides which of a client's upgrade protocols are offered to the application.

use mesh_core::name::ServiceName;
use mesh_core::resource::is_upgrade_protocol;
use mesh_http::message::{Fields, name};
use mesh_net::log_throttle::LogThrottle;

use crate::error::request_log_throttle;
use crate::state::model::{ProxyConfig, ServiceConfig};

/// Sets the `Upgrade` header in `fields` to those of the `offered` protocols that `service` allows.
pub(super) fn offer(
    fields: &mut Fields, offered: &str, service: &ServiceName, config: &ProxyConfig,
) {
    static THROTTLE: LogThrottle = request_log_throttle();
    let inspector = config.service(service).inspector();
    let offered =
        offered.split(',').map(str::trim).filter(|protocol| is_upgrade_protocol(protocol));
    let (allowed, denied): (Vec<_>, Vec<_>) =
        offered.partition(|protocol| inspector.allows_upgrade(protocol));
    if !denied.is_empty() && THROTTLE.allow().is_some() {
        tracing::warn!(
            "did not offer an upgrade to {denied:?} to {service}, because its HTTP rules cannot see into \
             a tunnel; to allow one, list it under `upgrades` in [service.{service}]"
        );
    }
    if !allowed.is_empty() {
        fields.set(name::UPGRADE, allowed.join(", ").as_bytes());
    }
}

/// Adds one `upgrade` field for each of the `offered` protocols, so that rules and routes match
/// regardless of case and order. Each is spelled as listed in `settings`, or else in lower case.
pub(crate) fn normalize_upgrade_for_policy(
    fields: &mut Fields, offered: &str, settings: &ServiceConfig,
) {
    fields.remove(name::UPGRADE);
    for protocol in offered.split(',').map(str::trim) {
        let listed = settings.upgrades.iter().find(|listed| listed.eq_ignore_ascii_case(protocol));
        let listed = listed.filter(|listed| !listed.eq_ignore_ascii_case("websocket"));
        let spelled = listed.map_or_else(|| protocol.to_ascii_lowercase(), ToString::to_string);
        let added = fields.append(name::UPGRADE.as_bytes(), spelled.as_bytes());
        debug_assert!(added.is_ok(), "a list of protocols has at most 255 bytes");
    }
}
