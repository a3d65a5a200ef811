//! Formats the output of `mesh why`: the verdict first, then the reasons for it.

use std::fmt::Write;

use mesh_core::access::{Decision, Reason};
use mesh_core::policy::text::resilience_lines;
use mesh_core::policy::{ExternalTls, LimitScope, Origin, Protocol, RuleKind};
use mesh_core::why::WhyCaller;
use mesh_core::why::{
    ExplainResponse, ExplainTarget, WhyBackend, WhyLimit, WhyQuery, WhyResilience, WhyResponse,
};

use crate::output::{sanitize, table};

/// Formats the `response` to `query`. The first word is the verdict: `ALLOWED`, `DENIED`,
/// `DEPENDS` if rules allow only some requests and none is given, or `UNREACHABLE` if the rules
/// allow the request but no endpoint is usable, or the mesh does not carry it.
pub(super) fn why(query: &WhyQuery, response: &WhyResponse) -> String {
    format!(
        "{}  {}  {}{}",
        verdict(response),
        call(query, response),
        reason(response),
        details(response)
    )
}

/// Like [`why`], with the stages before the call. The verdict may also be `REDIRECTED`.
pub(super) fn explain(target: &ExplainTarget, response: &ExplainResponse) -> String {
    let request = match (target, &response.call) {
        (ExplainTarget::Url(to), _) if to.url.starts_with("tcp:") => sanitize(&to.url),
        (ExplainTarget::Url(to), _) => sanitize(&format!("{} {}", to.method, to.url)),
        (ExplainTarget::Call(query), Some(inner)) => call(query, inner),
        (ExplainTarget::Call(query), None) => query.to.to_string(),
    };
    explain_as(&request, response)
}

/// Formats `response`, which is about `request`.
pub(super) fn explain_as(request: &str, response: &ExplainResponse) -> String {
    let word = match (response.status, &response.call) {
        (Some(300..400), _) => "REDIRECTED",
        (Some(400..404), _) => "DENIED",
        (None, Some(inner)) if response.reason.is_none() => verdict(inner),
        (_, _) => "UNREACHABLE",
    };
    let reason =
        response.reason.as_deref().map(sanitize).or_else(|| response.call.as_ref().map(reason));
    let mut out = format!("{word}  {request}  {}", reason.unwrap_or_default());
    if let Some(status) = response.status {
        push(&mut out, &format!("status    {status}"));
    }
    for stage in &response.stages {
        push(&mut out, &sanitize(&format!("{:<9} {}", stage.name, stage.text)));
    }
    out.extend(response.call.as_ref().map(details));
    out
}

/// Returns the lines after the verdict, each preceded by a line break.
fn details(response: &WhyResponse) -> String {
    let mut out = String::new();
    let mut line = |text: String| {
        out.push('\n');
        out.push_str(&text);
    };
    line(format!("caller    {}", response.caller));
    line(protocol(response));
    path(response).into_iter().for_each(&mut line);
    line(format!("route     {}", route(response)));
    for step in &response.steps {
        line(format!("step      {}", sanitize(step)));
    }
    for text in resilience(response) {
        line(format!("applies   {}", sanitize(&text)));
    }
    for note in response.notes.iter().skip(not_carried(response).iter().count()) {
        line(match mesh_core::why::parse_origin_note(note) {
            Some(origin) => format!("origin    {}", sanitize(origin)),
            None => format!("note      {}", sanitize(note)),
        });
    }
    for backend in &response.backends {
        line(format!("\n{}", backend_text(backend, response)));
    }
    out
}

/// Returns the timeouts and resilience settings that apply, in policy syntax.
fn resilience(response: &WhyResponse) -> Vec<String> {
    let WhyResilience { timeout_ms, connect_timeout_ms, policy } = &response.resilience;
    let connect = format!("connect_timeout {connect_timeout_ms} ms");
    let mut lines = match response.protocol.is_some_and(Protocol::is_http) {
        true => vec![format!("timeout {timeout_ms} ms, {connect}")],
        false => vec![connect],
    };
    lines.extend(resilience_lines(policy));
    lines
}

/// Returns why the mesh does not carry a call that the rules allow.
fn not_carried(response: &WhyResponse) -> Option<&str> {
    response.notes.first()?.strip_prefix(mesh_core::why::NOT_CARRIED_PREFIX)
}

fn verdict(response: &WhyResponse) -> &'static str {
    match (response.allowed, denying_backend(response)) {
        (true, _) if peer_note(response).is_some() => "DEPENDS",
        (true, _) => "ALLOWED",
        (false, Some(_)) if response.depends_on_request() => "DEPENDS",
        (false, Some(_)) => "DENIED",
        // No rule denies the request, but there is no usable endpoint.
        (false, None) => "UNREACHABLE",
    }
}

fn call(query: &WhyQuery, response: &WhyResponse) -> String {
    let is_of_peer = matches!(&query.from, WhyCaller::Spiffe(id) if *id != response.caller);
    let from = response
        .caller
        .as_service()
        .map(|(peer, name)| if is_of_peer { format!("{name}@{peer}") } else { name.to_string() });
    let from = from.or_else(|| response.caller.as_node().map(|name| format!("node:{name}")));
    let from = from.unwrap_or_else(|| response.caller.to_string());
    let request_line = query.http.as_ref().map(|http| format!(" {} {}", http.method, http.path));
    sanitize(&format!("{from} -> {}{}", query.to, request_line.unwrap_or_default()))
}

/// Returns the first backend that can be selected and that denies the request.
fn denying_backend(response: &WhyResponse) -> Option<&WhyBackend> {
    response.backends.iter().find(|b| b.weight > 0 && !b.decision.allowed)
}

/// Returns the reason for the verdict as one phrase.
fn reason(response: &WhyResponse) -> String {
    if let Some(cause) = not_carried(response) {
        return format!("the rules allow it, but {}", sanitize(cause));
    }
    if response.depends_on_request() {
        return "allowed for some requests: add a method and a path to check one".to_owned();
    }
    let chosen = || response.backends.iter().filter(|b| b.weight > 0);
    let deciding =
        denying_backend(response).or_else(|| chosen().next().filter(|_| response.allowed));
    let deciding = deciding.or_else(|| {
        chosen().find(|b| !b.is_there() && response.peer_note_on(&b.service).is_some())
    });
    if let Some(backend) = deciding {
        let remote = response
            .peer_note_on(&backend.service)
            .or(peer_note(response).filter(|_| response.allowed));
        return remote.map_or_else(|| format!("by {}", decided_by(&backend.decision)), sanitize);
    }
    if response.allowed && response.backends.is_empty() {
        return "no rule is evaluated: the caller's agent responds directly".to_owned();
    }
    match chosen().find(|b| !b.is_there()) {
        Some(backend) => {
            let by = decided_by(&backend.decision);
            format!("allowed by {by}, but {} has no usable endpoint", name(backend))
        }
        None => "there is no backend".to_owned(),
    }
}

fn peer_note(response: &WhyResponse) -> Option<&str> {
    response
        .backends
        .iter()
        .filter(|b| b.weight > 0)
        .find_map(|backend| response.peer_note_on(&backend.service))
}

fn decided_by(decision: &Decision) -> String {
    match &decision.reason {
        Reason::Rule(rule) => {
            format!("{} at {}@v{}", rule.id, origin(&rule.origin), rule.version)
        }
        Reason::NoRule => "default: no allow matches".to_owned(),
        Reason::AuditOnly => "audit: no allow matches, but access = \"audit\"".to_owned(),
    }
}

fn origin(origin: &Origin) -> String {
    sanitize(&origin.to_string())
}

fn protocol(response: &WhyResponse) -> String {
    let protocol = response.protocol.map_or("undeclared, so opaque TCP", Protocol::as_str);
    format!("protocol  {protocol}")
}

fn path(response: &WhyResponse) -> Option<String> {
    let (before, after) = response.path_before.as_deref().zip(response.path_after.as_deref())?;
    let (before, after) = (sanitize(before), sanitize(after));
    if before == after {
        return Some(format!("path      {after}"));
    }
    Some(format!("path      {before} -> {after} (used for matching and forwarding)"))
}

fn route(response: &WhyResponse) -> String {
    let route = &response.route;
    match &route.origin {
        Some(at) => format!("{} at {}@v{}", route.id, origin(at), route.version),
        None => format!("{} (not set by policy)", route.id),
    }
}

fn name(backend: &WhyBackend) -> String {
    match &backend.subset {
        Some(subset) => format!("{} subset {subset}", backend.service),
        None => backend.service.to_string(),
    }
}

fn backend_text(backend: &WhyBackend, response: &WhyResponse) -> String {
    let total: u64 = response.backends.iter().map(|b| u64::from(b.weight)).sum();
    let usable = backend.endpoints.iter().filter(|e| e.usable).count();
    let verdict = if backend.decision.allowed { "allowed" } else { "denied" };
    let verdict = match response.peer_note_on(&backend.service) {
        Some(note) => sanitize(note.split(':').next().unwrap_or(note)),
        None => format!("{verdict} by {}", decided_by(&backend.decision)),
    };
    let mut out =
        format!("backend   {} (weight {} of {total}): {verdict}", name(backend), backend.weight);
    for rule in &backend.decision.audited {
        let would = match rule.id.kind {
            RuleKind::Allow => "allow",
            RuleKind::Deny => "deny",
        };
        let at = origin(&rule.origin);
        push(&mut out, &format!("  audit   {} at {at}@v{} would {would}", rule.id, rule.version));
    }
    for other in &backend.losers {
        let (rule, at) = (&other.rule, origin(&other.rule.origin));
        let reason = sanitize(&other.why);
        push(&mut out, &format!("  other   {} at {at}@v{}: {reason}", rule.id, rule.version));
    }
    push(&mut out, &format!("  balance {}", sanitize(&backend.balance)));
    for text in resilience_lines(&backend.guards) {
        push(&mut out, &format!("  applies {}", sanitize(&text)));
    }
    for limit in &backend.limits {
        push(&mut out, &limit_line(limit));
    }
    if !backend.outside.is_empty() {
        let hosts: Vec<String> = backend.outside.iter().map(ToString::to_string).collect();
        let text = "external, authorized by the caller's own agent";
        push(&mut out, &format!("  hosts   {}: {text}", hosts.join(", ")));
        push(&mut out, &format!("  tls     {}", tls(backend.tls.as_ref())));
        return out;
    }
    push(&mut out, &format!("  endpoints {usable} of {} usable", backend.endpoints.len()));
    if !backend.endpoints.is_empty() {
        push(&mut out, &indent(&endpoints(backend)));
    }
    out
}

fn tls(config: Option<&ExternalTls>) -> String {
    let Some(ExternalTls { name, ca }) = config else {
        return "none, plaintext".to_owned();
    };
    let name = name.as_deref().unwrap_or("its host");
    let ca = ca.as_deref().unwrap_or("the CAs in the agent's configuration");
    sanitize(&format!("verified for {name} by {ca}"))
}

fn limit_line(limit: &WhyLimit) -> String {
    let WhyLimit { id, rate, burst, version, .. } = limit;
    let scope = match limit.scope {
        LimitScope::Host => "for each host".to_owned(),
        LimitScope::Mesh(on_loss) => {
            format!("mesh-wide, without servers: {}", on_loss.as_str())
        }
    };
    let key: Vec<String> = limit.key.iter().map(ToString::to_string).collect();
    let keyed_by = if key.is_empty() { String::new() } else { format!(" by {}", key.join(", ")) };
    let at = origin(&limit.origin);
    format!("  limit   {id} at {at}@v{version}: {rate}, burst {burst}{keyed_by}, {scope}")
}

fn endpoints(backend: &WhyBackend) -> String {
    let rows = backend.endpoints.iter().map(|one| {
        let endpoint = &one.endpoint;
        let usable = if one.usable { "yes" } else { "no" };
        vec![
            endpoint.instance.to_string(),
            endpoint.node.to_string(),
            endpoint.address.to_string(),
            endpoint.weight.to_string(),
            endpoint.zone.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
            usable.to_owned(),
            one.why.clone(),
        ]
    });
    table(&["INSTANCE", "NODE", "AGENT", "WEIGHT", "ZONE", "USABLE", "WHY"], rows)
}

fn push(out: &mut String, line: &str) {
    let _ = write!(out, "\n{line}");
}

fn indent(text: &str) -> String {
    text.lines().map(|line| format!("    {line}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::samples;

    #[test]
    fn allowed_request_shows_rules_route_and_endpoints() {
        let (query, response) = samples::why("/v2/./x");
        let want = "ALLOWED  web -> orders GET /v2/./x  by allow.orders/readers at orders.toml:11@v3
caller    spiffe://0123456789ab.mesh.internal/ns/default/dc/dc1/svc/web
protocol  http
path      /v2/./x -> /v2/x (used for matching and forwarding)
route     service.orders/route[0] at orders.toml:7@v3
applies   timeout 2000 ms, connect_timeout 250 ms
applies   hedge = { after = \"50ms\", max = 1 }

backend   orders subset v2 (weight 10 of 100): allowed by allow.orders/readers at orders.toml:11@v3
  other   deny.orders/no-batch at orders.toml:16@v3: the caller is not in from = [batch]
  balance \"ewma\"
  applies concurrency = \"adaptive\"
  limit   limit.orders/api at orders.toml:21@v3: 100/s, burst 200 by identity, for each host
  endpoints 1 of 2 usable
    INSTANCE  NODE  AGENT          WEIGHT  ZONE    USABLE  WHY
    orders-1  db-1  10.0.0.3:7443  100     rack-1  no      not in subset v2: its meta does not match
    orders-2  db-1  10.0.0.3:7443  100     rack-1  yes     healthy

backend   orders (weight 90 of 100): allowed by allow.orders/readers at orders.toml:11@v3
  other   deny.orders/no-batch at orders.toml:16@v3: the caller is not in from = [batch]
  balance \"ewma\"
  applies concurrency = \"adaptive\"
  limit   limit.orders/api at orders.toml:21@v3: 100/s, burst 200 by identity, for each host
  endpoints 1 of 2 usable
    INSTANCE  NODE  AGENT          WEIGHT  ZONE    USABLE  WHY
    orders-1  db-1  10.0.0.3:7443  100     rack-1  no      critical: a check fails or has not passed yet
    orders-2  db-1  10.0.0.3:7443  100     rack-1  yes     healthy";
        assert_eq!(why(&query, &response), want);
    }

    #[test]
    fn denied_request_starts_with_the_verdict() {
        let (mut query, mut response) = samples::why("/v2/x");
        response.allowed = false;
        for backend in &mut response.backends {
            backend.decision.allowed = false;
            backend.decision.reason = Reason::NoRule;
        }
        let text = why(&query, &response);
        let first = text.lines().next();
        assert_eq!(first, Some("DENIED  web -> orders GET /v2/x  by default: no allow matches"));
        query.http = None;
        response.path_before = None;
        response.path_after = None;
        let text = why(&query, &response);
        assert!(text.starts_with("DENIED  web -> orders  by default"), "{text}");
        assert!(!text.contains("path  "), "{text}");
    }

    #[test]
    fn tcp_service_has_no_request_timeout() {
        let (query, mut response) = samples::why("/");
        response.protocol = None;
        let text = why(&query, &response);
        assert!(text.contains("\napplies   connect_timeout 250 ms\n"), "{text}");
    }

    #[test]
    fn direct_response_is_explained_by_its_steps() {
        let (query, mut response) = samples::why("/v2/x");
        response.backends.clear();
        response.steps = vec!["the agent responds with 410".to_owned()];
        let text = why(&query, &response);
        let want = "ALLOWED  web -> orders GET /v2/x  no rule is evaluated: the caller's agent responds directly\n";
        assert!(
            text.starts_with(want) && text.contains("\nstep      the agent responds with 410"),
            "{text}"
        );
    }

    #[test]
    fn allowed_without_endpoints_is_unreachable() {
        let (query, mut response) = samples::why("/v2/x");
        response.allowed = false;
        response.backends[1].endpoints.clear();
        let text = why(&query, &response);
        let want = "UNREACHABLE  web -> orders GET /v2/x  allowed by allow.orders/readers at \
                    orders.toml:11@v3, but orders has no usable endpoint\n";
        assert!(text.starts_with(want), "{text}");
    }
}
