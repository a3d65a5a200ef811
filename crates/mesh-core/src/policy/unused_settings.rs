//! Warnings about policy settings that have no effect.

use super::{Origin, PolicyObject, Resilience, Route, ServicePolicy, Site};
use crate::tomltext::format_duration;

/// Returns a warning for each setting of `object` that has no effect: HTTP settings on a TCP
/// service, and durations above their own maximum. Each warning starts with its location.
///
/// These are not errors, because active policy is parsed and checked again, also by older servers.
pub fn unused(object: &PolicyObject) -> Vec<String> {
    if let PolicyObject::Site(site) = object {
        return site.routes.iter().flat_map(|route| unused_in_site_route(site, route)).collect();
    }
    let PolicyObject::Service(policy) = object else { return Vec::new() };
    let is_http = policy.protocol.unwrap_or_default().is_http();
    let mut warnings = Vec::new();
    let mut check = |origin: &Origin, timeout_ms: Option<u64>, resilience: &Resilience| {
        let timeout = timeout_ms.filter(|_| !is_http).map(|_| TIMEOUT_ON_TCP.to_owned());
        let messages = timeout.into_iter().chain(capped_durations(resilience));
        warnings.extend(messages.map(|message| format!("{origin}: {} {message}", object.id())));
    };
    check(&policy.origin, policy.timeout_ms, &policy.resilience);
    for route in &policy.routes {
        check(&route.origin, route.timeout_ms, &route.resilience);
    }
    // The same keys on the service itself are errors, which `check` reports.
    for route in policy.routes.iter().filter(|_| !is_http) {
        let given = route.resilience.http_only_keys().into_iter().filter(|(_, given)| *given);
        let (origin, id) = (&route.origin, object.id());
        warnings.extend(
            given.map(|(key, _)| format!("{origin}: {id} has a route with {key}, {HTTP_ONLY}")),
        );
    }
    if is_http {
        warnings.extend(unreachable_per_try_timeouts(policy));
    }
    warnings
}

fn unused_in_site_route(site: &Site, route: &Route) -> impl Iterator<Item = String> {
    let per_try = route
        .timeout_ms
        .and_then(|ms| excess_per_try_timeout(route.resilience.per_try_timeout_ms, ms));
    let messages = capped_durations(&route.resilience).chain(per_try);
    messages.map(|message| format!("{}: site.{} {message}", route.origin, site.name))
}

fn excess_per_try_timeout(per_try_ms: Option<u64>, timeout_ms: u64) -> Option<String> {
    let per_try = format_duration(per_try_ms.filter(|ms| *ms > timeout_ms)?);
    Some(format!(
        "has per_try_timeout = \"{per_try}\", but timeout ends the whole request after \"{}\": \
         lower per_try_timeout or raise timeout",
        format_duration(timeout_ms)
    ))
}

/// Returns a warning for each `per_try_timeout` that is longer than the timeout of the request.
fn unreachable_per_try_timeouts(policy: &ServicePolicy) -> Vec<String> {
    let default_ms = policy.protocol.unwrap_or_default().default_timeout_ms();
    let service_ms = policy.timeout_ms.unwrap_or(default_ms);
    let timeout_of = |route: &Route| route.timeout_ms.unwrap_or(service_ms);
    let warning = |origin: &Origin, per_try_ms: Option<u64>, timeout_ms: u64| {
        let message = excess_per_try_timeout(per_try_ms, timeout_ms)?;
        Some(format!("{origin}: service.{} {message}", policy.service))
    };
    // The service's value has an effect if any route that inherits it waits long enough.
    let heirs = policy.routes.iter().filter(|route| route.resilience.per_try_timeout_ms.is_none());
    let longest_ms = heirs.map(timeout_of).fold(service_ms, u64::max);
    let of_routes = policy.routes.iter().filter_map(|route| {
        warning(&route.origin, route.resilience.per_try_timeout_ms, timeout_of(route))
    });
    let of_service = warning(&policy.origin, policy.resilience.per_try_timeout_ms, longest_ms);
    of_service.into_iter().chain(of_routes).collect()
}

/// Returns a warning for each duration that exceeds its own maximum.
fn capped_durations(resilience: &Resilience) -> impl Iterator<Item = String> {
    let outlier = resilience.outlier.as_deref();
    let retry = resilience.retry.as_deref();
    let times = [
        outlier.map(|outlier| ("eject", outlier.eject_ms, outlier.max_eject_ms)),
        retry.map(|retry| ("backoff", retry.backoff_ms, retry.max_backoff_ms)),
    ];
    let above = times.into_iter().flatten().filter(|(_, value, max)| value > max);
    above.map(|(key, value, max)| {
        let (value, max) = (format_duration(value), format_duration(max));
        format!("has {key} = \"{value}\", but max_{key} caps it at \"{max}\"")
    })
}

const TIMEOUT_ON_TCP: &str = "has a timeout, which applies only to HTTP requests, but is a TCP service: use connect_timeout, idle_timeout or stream_timeout";
const HTTP_ONLY: &str = "which applies only to HTTP requests, but is a TCP service";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::policy::text;

    #[test]
    fn ineffective_settings_get_warning() {
        let of = |protocol: &str, keys: &str| format!("[service.a]\n{protocol}\n{keys}\n");
        let (http, tcp) = ("protocol = \"http\"", "protocol = \"tcp\"");
        let timeout = "timeout = \"5s\"";
        let route = |keys: &str| format!("[[service.a.route]]\nto = [{{}}]\n{keys}");
        let (tries, hedge) = ("per_try_timeout = \"1s\"", "hedge = { after = \"1s\" }");
        let cases = [
            (of(http, timeout), None),
            (of(tcp, timeout), Some("a.toml:1: service.a has a timeout, ")),
            (of("", timeout), Some("a.toml:1: service.a has a timeout, ")),
            (of(tcp, "connect_timeout = \"5s\"\nidle_timeout = \"5s\""), None),
            (of(http, &route(timeout)), None),
            (of(tcp, &route(timeout)), Some("a.toml:3: service.a has a timeout, ")),
            (of(http, &route(tries)), None),
            (
                of(tcp, &route(tries)),
                Some("a.toml:3: service.a has a route with per_try_timeout, "),
            ),
            (of("", &route(hedge)), Some("a.toml:3: service.a has a route with hedge, ")),
            (
                of(tcp, &route("retry = { on = [\"reset\"] }")),
                Some("a.toml:3: service.a has a route with retry.on, "),
            ),
            (of(tcp, &route("retry = {}\nidle_timeout = \"1h\"")), None),
            (of(tcp, "outlier = { eject = \"10m\" }"), None),
            (of(http, "timeout = '5s'\nper_try_timeout = '5s'"), None),
            (of(http, "per_try_timeout = '20s'"), Some("a.toml:1: service.a has per_try_timeout")),
            (of(http, &format!("per_try_timeout = '20s'\n{}", route("timeout = '1m'"))), None),
            (
                of(http, &route("timeout = '1s'\nper_try_timeout = '2s'")),
                Some("a.toml:3: service.a has per_try_timeout = \"2s\", but timeout ends"),
            ),
            (
                of(tcp, "outlier = { eject = \"10m\", max_eject = \"5m\" }"),
                Some("a.toml:1: service.a has eject = \"10m\", but max_eject caps it at \"5m\""),
            ),
            (
                of(http, "retry = { backoff = \"1s\", max_backoff = \"10ms\" }"),
                Some("a.toml:1: service.a has backoff = \"1s\", but max_backoff caps it at"),
            ),
            ("[[allow.a]]\nfrom = [\"b\"]\n".to_owned(), None),
        ];
        for (source, want) in cases {
            let file = text::parse("a.toml", &source).unwrap();
            let found: Vec<String> = file.objects.iter().flat_map(unused).collect();
            assert_eq!(found.len(), usize::from(want.is_some()), "{source}: {found:?}");
            assert!(want.is_none_or(|want| found[0].starts_with(want)), "{source}: {found:?}");
        }
    }
}
