//! Explains what a gateway does with a request before it calls a service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::normalize::HOST;
use super::user::{is_kept, join};
use super::{
    ExplainError, ExplainResponse, ExplainUrl, Scenario, WhyError, WhyHttp, WhyResponse, options,
    site_route,
};
use crate::catalog::Liveness;
use crate::compile;
use crate::inspect::{is_under_any, path_of};
use crate::policy::{
    ClientRequest, RuleKind, Site, SiteMode, SiteOptions, UserSource, is_forwarding_header,
};
use crate::secret::SecretStore;
use crate::state::ClusterState;
use crate::time::UnixMillis;
use crate::url::UrlParts;

/// The parts of a URL.
struct SiteUrl {
    /// `https`, `http` or `tcp`.
    scheme: String,
    authority: String,
    host: String,
    port: Option<u16>,
    /// The path and the query.
    target: String,
}

/// Describes the gateway's part in `report`, and returns the call that it would make.
pub(super) fn explain(
    state: &ClusterState, secrets: &SecretStore, request: &ExplainUrl, scenario: Scenario<'_>,
    report: &mut ExplainResponse,
) -> Result<Option<WhyResponse>, ExplainError> {
    let url = SiteUrl::parse(&request.url).map_err(ExplainError::Url)?;
    let Some(site) = find_site(state, &url) else {
        report.reject(
            None,
            format!("no site serves {}: `mesh gateway site list` lists them", url.authority),
        );
        return Ok(None);
    };
    let routes = compile::site_routes(state.view(), site).ok_or(WhyError::NotInitialised)?;
    report.add_stage("site", format!("site.{} at {}@v{}", site.name, site.origin, routes.version));
    let is_http = site.mode.is_http();
    let outage =
        describe_gateway(state, site, report).or(describe_tls(secrets, site, scenario.now, report));
    check_client(site, scenario.client, is_http.then_some(403), report);
    let keys = state.view().site_options(site).cloned().unwrap_or_default();
    check_scheme(site, &keys, &url, report);
    describe_keys(&keys, report);
    let issuer = state.jwt_issuer().filter(|issuer| issuer.site.as_ref() == Some(&site.name));
    if issuer.is_some_and(|issuer| issuer.document_at(path_of(&url.target)).is_some()) {
        report.reject(Some(200), "the gateway responds with a public document of [spiffe]");
    }
    check_login(state, site, &url, scenario, report);
    if let Some(settings) = keys.basic_auth.as_ref().filter(|it| it.protects(path_of(&url.target)))
    {
        if scenario.client.is_some_and(|client| keys.is_public_client(client.to_canonical())) {
            report.add_stage("login", "not required for this client, which is in public_clients");
        } else if request.headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("authorization"))
        {
            report.add_stage("login", format!("assumed to have a password of {}", settings.secret));
        } else {
            let hint = "add the header authorization to assume one";
            report.reject(Some(401), format!("site.{} requires a password: {hint}", site.name));
        }
    }
    if report.reason.is_some() {
        return Ok(None);
    }
    // The rest of the path is still explained, so that policy can be checked before it is in use.
    if let Some(reason) = outage {
        report.reject(None, reason);
    }
    let mut http = is_http.then(|| forwarded_request(request, &url, &keys, scenario.client));
    if let Some((http, changes)) = http.as_mut().zip(keys.headers.map(|all| all.request)) {
        http.headers.retain(|(name, _)| !changes.drops(name.to_lowercase().as_bytes()));
        http.headers.extend(changes.fields().map(|one| (one.name().into(), one.value().into())));
    }
    let scenario = Scenario { site: Some(site), ..scenario };
    Ok(site_route::follow(state, site, &routes, http, scenario, report)?)
}

impl SiteUrl {
    fn parse(text: &str) -> Result<Self, String> {
        let expected = "expected https://HOST/PATH, http://HOST/PATH or tcp://GATEWAY:PORT";
        let url = UrlParts::split(text).ok_or(expected)?;
        let scheme = url.scheme.to_ascii_lowercase();
        if !["https", "http", "tcp"].contains(&scheme.as_str()) {
            return Err(expected.to_owned());
        }
        let (host, port) = url.host_and_port().map_err(|error| error.to_string())?;
        // Clients never send the fragment.
        let UrlParts { authority, target, .. } = url;
        Ok(Self {
            scheme,
            authority: authority.to_owned(),
            host: host.into_owned(),
            port: port.map(u16::from),
            target: format!("/{}", target.strip_prefix('/').unwrap_or(target)),
        })
    }
}

/// Returns the site that serves `url`. An exact host name takes precedence over a wildcard, and
/// that over a default site.
fn find_site<'a>(state: &'a ClusterState, url: &SiteUrl) -> Option<&'a Site> {
    if url.scheme == "tcp" {
        let mode = SiteMode::Tcp(url.port?);
        return state.sites().find(|site| site.mode == mode && site.gateway.as_str() == url.host);
    }
    let serving = |host: &String| state.sites().find(|site| site.hosts.contains(host));
    let mut tables = state.policy_objects().filter_map(|object| match object {
        crate::policy::PolicyObject::Options(table) => table.options.sites.first_key_value(),
        _ => None,
    });
    serving(&url.host)
        .or_else(|| serving(&format!("*.{}", url.host.split_once('.')?.1)))
        .or_else(|| state.view().site(tables.find(|(_, keys)| keys.is_default)?.0))
}

/// Describes where the gateway runs. Returns why nothing would accept the connection, if so.
fn describe_gateway(
    state: &ClusterState, site: &Site, report: &mut ExplainResponse,
) -> Option<String> {
    let gateway = &site.gateway;
    let nodes = state.instances(gateway).map(|instance| &instance.node);
    let nodes: BTreeSet<_> = nodes
        .filter(|node| state.nodes.get(*node).is_some_and(|node| node.liveness != Liveness::Gone))
        .collect();
    if nodes.is_empty() {
        return Some(format!("no live host runs the gateway {gateway}"));
    }
    report.add_stage("gateway", format!("{gateway} on {}", join(nodes)));
    None
}

/// Describes how clients connect. Returns why the handshake would fail, if it would.
fn describe_tls(
    secrets: &SecretStore, site: &Site, now: UnixMillis, report: &mut ExplainResponse,
) -> Option<String> {
    let text = match &site.mode {
        SiteMode::Acme(provider) => format!("terminated with a certificate from acme.{provider}"),
        SiteMode::Secret(name) => format!("terminated with the certificate in secret {name}"),
        SiteMode::Passthrough => "passed through, so requests are not inspected".to_owned(),
        SiteMode::Plaintext => "none, plaintext".to_owned(),
        SiteMode::Tcp(port) => format!("none, opaque TCP on port {port}"),
    };
    report.add_stage("tls", text);
    let problem = match secrets.certificate(site) {
        _ if secrets.has_stand_ins(site, now) => return None,
        None if matches!(site.mode, SiteMode::Acme(_) | SiteMode::Secret(_)) => "no",
        Some(certificate) if certificate.not_after <= now => "an expired",
        Some(_) | None => return None,
    };
    Some(format!("site.{} has {problem} certificate: see `mesh gateway site list`", site.name))
}

fn describe_keys(keys: &SiteOptions, report: &mut ExplainResponse) {
    if keys.require_https {
        report.add_stage("tls", "assumed to end at a proxy in the gateway's forwarded_from");
    }
    if keys.client_certificates.as_ref().is_some_and(|settings| !settings.optional) {
        report
            .add_stage("client", "assumed to have a certificate that client_certificates accepts");
    }
    if let Some(bytes) = keys.max_body_bytes {
        report
            .add_stage("site", format!("max_body_size is {bytes} bytes, unless the route has one"));
    }
}

fn check_scheme(site: &Site, keys: &SiteOptions, url: &SiteUrl, report: &mut ExplainResponse) {
    match (url.scheme.as_str(), site.mode == SiteMode::Plaintext && !keys.require_https) {
        ("https", true) => {
            report.reject(None, format!("site.{} has tls = false: use http://", site.name))
        }
        ("http", false) => report.reject(
            Some(308),
            format!("the gateway redirects to https://{}{}", url.host, url.target),
        ),
        (_, _) => {}
    }
}

fn check_client(
    site: &Site, client: Option<IpAddr>, status: Option<u16>, report: &mut ExplainResponse,
) {
    let Site { name, allow_clients, deny_clients, client_rate, .. } = site;
    if let Some(rate) = client_rate {
        report.add_stage("client", format!("limited to {rate} per address and gateway host"));
    }
    if allow_clients.is_empty() && deny_clients.is_empty() {
        return;
    }
    let Some(client) = client.map(|client| client.to_canonical()) else {
        return report.add_stage(
            "client",
            "assumed to pass allow_clients and deny_clients: add --client IP to check",
        );
    };
    if let Some(net) = deny_clients.iter().find(|net| net.contains(client)) {
        report.reject(status, format!("{client} is in deny_clients of site.{name} ({net})"));
    } else if allow_clients.is_empty() || allow_clients.iter().any(|net| net.contains(client)) {
        report.add_stage("client", format!("{client} passes allow_clients and deny_clients"));
    } else {
        report.reject(status, format!("{client} is not in allow_clients of site.{name}"));
    }
}

fn check_login(
    state: &ClusterState, site: &Site, url: &SiteUrl, scenario: Scenario<'_>,
    report: &mut ExplainResponse,
) {
    let Some(login) = &site.login else { return };
    let (path, issuer) = (path_of(&url.target), &login.issuer);
    let is_other_credential = |name| {
        let mut sources = site.destinations().filter_map(|to| options(state, to).users.get(name));
        sources.any(|source| !matches!(source, UserSource::Site(_)))
    };
    let session = scenario
        .user
        .filter(|user| !user.is_token && !user.source.as_ref().is_some_and(is_other_credential));
    if let Some(user) = session {
        report.add_stage("login", format!("the user has logged in at issuer.{issuer}"));
        let dropped = join(user.claims.keys().filter(|claim| !is_kept(&login.claims, claim)));
        if !dropped.is_empty() {
            report.add_stage(
                "login",
                format!("the session omits {dropped}: not in claims of [site.{}.login]", site.name),
            );
        }
    } else if is_under_any(&login.public_paths, path) {
        report.add_stage("login", "not required for this path");
    } else if scenario.user.is_some() && has_rule_for_credentials(state, site) {
        let text = "a token or API key passes if an allow rule that requires a user matches it";
        report.add_stage("login", text);
    } else {
        report.add_stage(
            "login",
            format!(
                "browsers are redirected to issuer.{issuer}: use --claim NAME=VALUE to check a user"
            ),
        );
        report.reject(Some(401), format!("site.{} requires a login", site.name));
    }
}

/// Returns whether a destination of `site` has an allow rule for users without a session.
fn has_rule_for_credentials(state: &ClusterState, site: &Site) -> bool {
    site.destinations().any(|to| {
        let users = options(state, to).users.iter();
        let others = Vec::from_iter(users.filter(|(_, one)| !matches!(one, UserSource::Site(_))));
        let rules = state.effective_rules(to);
        let allows = rules.iter().filter(|(rule, _)| rule.id.kind == RuleKind::Allow);
        allows.filter_map(|(rule, _)| rule.conditions()).any(|all| {
            others.iter().any(|(name, _)| all.user.is_empty() || all.user.contains(name))
        })
    })
}

/// Returns `request` with the forwarding headers that the gateway sets in place of the client's.
fn forwarded_request(
    request: &ExplainUrl, url: &SiteUrl, keys: &SiteOptions, client: Option<IpAddr>,
) -> WhyHttp {
    let own = [
        (HOST, &url.authority),
        ("x-forwarded-host", &url.authority),
        ("x-forwarded-proto", &url.scheme),
    ];
    let mut headers = own.map(|(name, value)| (name.to_owned(), value.clone())).to_vec();
    for name in ["x-forwarded-for", "x-real-ip"] {
        headers.extend(client.map(|client| (name.to_owned(), client.to_string())));
    }
    let sent = request.headers.iter().cloned();
    headers.extend(sent.filter(|(name, _)| !is_forwarding_header(name.to_lowercase().as_bytes())));
    let observed = ClientRequest {
        address: &client.map(|client| client.to_string()).unwrap_or_default(),
        is_https: url.scheme == "https",
        authority: &url.authority,
        target: &url.target,
        user: "",
    };
    for (name, attribute) in &keys.client_headers {
        headers.retain(|(sent, _)| !sent.eq_ignore_ascii_case(name));
        headers.extend(attribute.of(observed).map(|value| (name.clone(), value.into_owned())));
    }
    WhyHttp { method: request.method.clone(), path: url.target.clone(), headers }
}
