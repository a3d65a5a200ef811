//! Decodes Consul's service and check definitions. Pure.
//!
//! What grants nothing is accepted. A field that the mesh cannot honor is an error. The host file
//! parser checks limits afterwards.

use std::collections::BTreeMap;
use std::net::IpAddr;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::Uri;
use mesh_core::catalog::{ConsulService, POOL_KEY, WAKE_KEY};
use mesh_core::consul::labels;
use mesh_core::hostfile::{CheckFile, CheckKind, CheckLabel, CheckOptions};
use mesh_core::name::ServiceName;
use mesh_core::policy::Meta;
use percent_encoding::percent_decode_str;
use serde_json::Map;

use super::checks::{CRITICAL, PASSING, WARNING};
use super::fields::JsonFields;
use super::registration::instance_id;
use super::request::{ConsulError, invalid};
use crate::health::{ProbeResult, WARNING_MARK};

/// Consul's default timeout of a probe, in milliseconds.
const TIMEOUT_MS: u64 = 10_000;
/// The ranges of service files, in milliseconds. Consul has none, so values are moved into them.
const INTERVAL_MS: (u64, u64) = (100, 7 * 86_400_000);
const TTL_MS: (u64, u64) = (1_000, 366 * 86_400_000);
const STREAK_MAX: u32 = 100;

#[derive(Debug)]
pub(super) struct ServiceDefinition {
    pub(super) id: String,
    pub(super) name: String,
    /// 0 if it has none.
    pub(super) port: u16,
    /// Includes the tags as a label.
    pub(super) meta: Meta,
    pub(super) shown: ConsulService,
    /// The upstreams of its sidecar, with their local ports.
    pub(super) upstreams: Vec<(ServiceName, u16)>,
    pub(super) checks: Vec<CheckDefinition>,
}

#[derive(Clone, Debug)]
pub(super) struct CheckDefinition {
    pub(super) check: CheckFile,
    /// Includes the label.
    pub(super) options: CheckOptions,
    /// The host that the check names.
    pub(super) host: Option<String>,
    /// The node and the service ID that an alias check names.
    pub(super) alias: Option<(Option<String>, String)>,
    /// The initial status.
    pub(super) status: Option<ProbeResult>,
}

impl CheckDefinition {
    /// Returns a TTL check that nobody will update.
    pub(super) fn never_passing(id: &str) -> Self {
        let mut definition = Self::of_kind(CheckKind::Ttl(TTL_MS.1));
        definition.options.label = Some(CheckLabel::new(id.to_owned(), id.to_owned()));
        definition
    }

    pub(super) fn id(&self) -> &str {
        self.options.label.as_ref().map_or("", |label| &label.id)
    }

    pub(super) fn is_ttl(&self) -> bool {
        matches!(self.check.kind, CheckKind::Ttl(_))
    }

    fn of_kind(kind: CheckKind) -> Self {
        let check = CheckFile { kind, interval_ms: 0, timeout_ms: 0, rise: 1, fall: 1 };
        Self { check, options: CheckOptions::default(), host: None, alias: None, status: None }
    }
}

/// Decodes the body of `/v1/agent/service/register`.
pub(super) fn service(body: &[u8]) -> Result<ServiceDefinition, ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    let Some(name) = fields.take::<String>("Name")? else { return invalid("Missing service name") };
    let id = fields.take("ID")?.unwrap_or_else(|| name.clone());
    if !labels::is_tag(&id) {
        return invalid(format!("Invalid ID {id:?}, expected text without control characters"));
    }
    let mut shown = ConsulService::default();
    let meta = meta_and_tags(&mut fields, &mut shown)?;
    let mut objects: Vec<Map<_, _>> = fields.take("Check")?.into_iter().collect();
    objects.extend(fields.take::<Vec<_>>("Checks")?.unwrap_or_default());
    let objects: Vec<_> =
        objects.into_iter().map(JsonFields::new).filter(|it| !it.is_empty()).collect();
    let count = objects.len();
    let checks = objects.into_iter().enumerate();
    let checks =
        checks.map(|(index, it)| check(it, CheckLabel::numbered(&name, &id, index, count)));
    let checks = checks.collect::<Result<_, _>>()?;
    let port = fields.take("Port")?.unwrap_or(0);
    shown.weights = Some(weights(fields.child("Weights")?)?);
    shown.address = fields.take("Address")?;
    shown.enable_tag_override = fields.take("EnableTagOverride")?.unwrap_or(false);
    for (name, object) in fields.take::<BTreeMap<String, _>>("TaggedAddresses")?.unwrap_or_default()
    {
        let mut one = JsonFields::new(object);
        let address = (one.take("Address")?.unwrap_or_default(), one.take("Port")?.unwrap_or(0));
        shown.tagged_addresses.insert(name, address);
    }
    let mut connect = fields.child("Connect")?;
    shown.native = connect.take("Native")?.unwrap_or(false);
    let upstreams = upstreams(connect.child("SidecarService")?.child("Proxy")?)?;
    connect.finish(&[])?;
    check_namespace(&mut fields)?;
    fields.finish(&["Token", "Locality"])?;
    Ok(ServiceDefinition { id, name, port, meta, shown, upstreams, checks })
}

/// Decodes the body of `/v1/agent/check/register` into the service's ID and the check.
pub(super) fn service_check(body: &[u8]) -> Result<(Option<String>, CheckDefinition), ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    let Some(name) = fields.take::<String>("Name")? else { return invalid("Missing check name") };
    let (id, service_id) =
        (fields.take("ID")?.unwrap_or_else(|| name.clone()), fields.take("ServiceID")?);
    Ok((service_id, check(fields, CheckLabel::new(id, name))?))
}

/// Decodes the body of `/v1/agent/check/update`.
pub(super) fn check_update(body: &[u8]) -> Result<ProbeResult, ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    let (status, output) = (fields.take::<String>("Status")?, fields.take::<String>("Output")?);
    fields.finish(&[])?;
    check_result(&status.unwrap_or_default(), &output.unwrap_or_default())
}

pub(super) fn check_result(status: &str, output: &str) -> Result<ProbeResult, ConsulError> {
    match status {
        PASSING | CRITICAL => {
            Ok(ProbeResult { good: status == PASSING, output: output.to_owned() })
        }
        WARNING => Ok(ProbeResult { good: true, output: format!("{WARNING_MARK} {output}") }),
        _ => invalid(format!(
            "Invalid check status: '{}', expected passing, warning or critical",
            status.escape_debug()
        )),
    }
}

/// Returns Consul's text for a key that is too long, or a value that is and for which that `counts`.
pub(super) fn oversized_meta(meta: &Meta, counts: impl Fn(&str) -> bool) -> Option<String> {
    meta.iter().find_map(|(key, value)| {
        let problem = match (key.len(), value.len()) {
            (129.., _) => "Key is too long (limit: 128 characters)",
            (_, 513..) if counts(value) => "Value is too long (limit: 512 characters)",
            _ => return None,
        };
        let [key, value] = [key, value].map(|text| text.escape_debug());
        Some(format!("Couldn't load metadata pair ('{key}', '{value}'): {problem}"))
    })
}

/// Returns the metadata and the tags that the mesh can store. The others go into `shown`.
fn meta_and_tags(fields: &mut JsonFields, shown: &mut ConsulService) -> Result<Meta, ConsulError> {
    let all: Meta = fields.take("Meta")?.unwrap_or_default();
    if let Some(key) = all.keys().find(|key| key.starts_with(labels::PREFIX)) {
        return invalid(format!("Invalid Service Meta: the key {key:?} is reserved"));
    }
    if let Some(problem) = oversized_meta(&all, labels::is_tag) {
        return invalid(format!("Invalid Service Meta: {problem}"));
    }
    let (mut meta, other_meta): (Meta, Meta) = all.into_iter().partition(|(key, value)| {
        labels::is_tag(value) && ![POOL_KEY, WAKE_KEY].contains(&key.as_str())
    });
    let tags = (0..).zip(fields.take::<Vec<String>>("Tags")?.unwrap_or_default());
    let (tags, other_tags): (Vec<_>, _) = tags.partition(|(_, tag)| labels::is_tag(tag));
    labels::put(&mut meta, labels::TAGS, &Vec::from_iter(tags.iter().map(|(_, tag)| tag)));
    (shown.other_meta, shown.other_tags) = (other_meta, other_tags);
    Ok(meta)
}

pub(super) fn weights(mut fields: JsonFields) -> Result<(u32, u32), ConsulError> {
    if fields.is_empty() {
        return Ok((1, 1));
    }
    let weights = (fields.take("Passing")?.unwrap_or(0), fields.take("Warning")?.unwrap_or(0));
    fields.finish(&[])?;
    match weights {
        (1..=65_535, 0..=65_535) => Ok(weights),
        (0, _) => invalid("Invalid Weights: Passing must be greater than 0"),
        _ => invalid("Invalid Weights: DNS Weight must be between 0 and 65535"),
    }
}

/// The agent is the sidecar, so the other settings of one have no meaning.
fn upstreams(mut proxy: JsonFields) -> Result<Vec<(ServiceName, u16)>, ConsulError> {
    let read = |object| {
        let mut upstream = JsonFields::new(object);
        let name: String = upstream.take("DestinationName")?.unwrap_or_default();
        match ConsulService::mesh_name(&name) {
            Some(service) => Ok((service, upstream.take("LocalBindPort")?.unwrap_or(0))),
            None => invalid(format!("Invalid SidecarService: {name:?} is not a service")),
        }
    };
    proxy.take::<Vec<_>>("Upstreams")?.unwrap_or_default().into_iter().map(read).collect()
}

pub(super) fn check_namespace(fields: &mut JsonFields) -> Result<(), ConsulError> {
    for key in ["Namespace", "Partition"] {
        if fields.take::<String>(key)?.is_some_and(|name| name != "default") {
            return invalid(format!("Request decode failed: the mesh has no {key}: remove it"));
        }
    }
    Ok(())
}

fn check(mut fields: JsonFields, mut label: CheckLabel) -> Result<CheckDefinition, ConsulError> {
    if ["Args", "ScriptArgs", "Script", "DockerContainerID"].iter().any(|key| fields.has(key)) {
        let message = "Scripts are disabled on this agent from remote calls; declare an exec check in a service file instead";
        return Err(ConsulError::Failed(message.to_owned()));
    }
    label.id = fields.take("CheckID")?.unwrap_or(label.id);
    if !labels::is_tag(&label.id) {
        return invalid("Invalid check: its ID has control characters");
    }
    label.name = fields.take("Name")?.unwrap_or(label.name);
    label.notes = fields.take("Notes")?.unwrap_or_default();
    label.deregister_after_ms = fields.duration("DeregisterCriticalServiceAfter")?;
    if fields.duration_is_set("TTL") && fields.duration_is_set("Interval") {
        return invalid("Invalid check: Interval and TTL cannot both be specified");
    }
    let mut definition = of_type(&mut fields)?;
    let CheckDefinition { check, options, status, alias, .. } = &mut definition;
    let interval_ms = fields.duration("Interval")?;
    if check.kind.is_tried() != interval_ms.is_some() {
        return invalid(
            "Invalid check: Interval must be > 0 for Script, HTTP, or TCP checks and for GRPC, and absent for alias checks",
        );
    }
    check.interval_ms = interval_ms.unwrap_or(0).clamp(INTERVAL_MS.0, INTERVAL_MS.1);
    check.timeout_ms = fields.duration("Timeout")?.unwrap_or(TIMEOUT_MS).min(check.interval_ms);
    check.rise = fields.take("SuccessBeforePassing")?.unwrap_or(1).min(STREAK_MAX);
    check.fall = fields.take("FailuresBeforeCritical")?.unwrap_or(1).min(STREAK_MAX);
    *status = (fields.take::<String>("Status")?.map(|it| check_result(&it, "")).transpose())
        .or_else(|_| invalid("Status for checks must 'passing', 'warning', 'critical'"))?;
    options.starts_passing = alias.is_none() && status.as_ref().is_some_and(|it| it.good);
    options.label = Some(label);
    check_namespace(&mut fields)?;
    // The last three matter only to HTTP checks, and clients send them with any.
    let no_effect = "TLSSkipVerify TLSServerName FailuresBeforeWarning OutputMaxSize Shell Token \
                     DisableRedirects Method Header";
    fields.finish(&Vec::from_iter(no_effect.split_whitespace()))?;
    Ok(definition)
}

/// Returns a check with its type and its target.
fn of_type(fields: &mut JsonFields) -> Result<CheckDefinition, ConsulError> {
    let [http, tcp, grpc, alias] =
        ["HTTP", "TCP", "GRPC", "AliasService"].map(|key| fields.take::<String>(key));
    let (mut definition, target) = match (fields.duration("TTL")?, http?, tcp?, grpc?, alias?) {
        (Some(ms), None, None, None, None) => {
            return Ok(CheckDefinition::of_kind(CheckKind::Ttl(ms.clamp(TTL_MS.0, TTL_MS.1))));
        }
        (None, None, None, None, Some(id)) => {
            let definition = CheckDefinition::of_kind(CheckKind::Alias(instance_id(&id)?));
            return Ok(CheckDefinition {
                alias: Some((fields.take("AliasNode")?, id)),
                ..definition
            });
        }
        (None, Some(url), None, None, None) => http_check(&url, fields)?,
        (None, None, Some(target), None, None) => {
            (CheckDefinition::of_kind(CheckKind::Tcp), target)
        }
        (None, None, None, Some(target), None) => {
            let (target, service) = target.split_once('/').unwrap_or((&target, ""));
            (CheckDefinition::of_kind(CheckKind::Grpc(service.to_owned())), target.to_owned())
        }
        _ => {
            return invalid(
                "Invalid check: TTL must be > 0 for TTL checks; expected exactly one of TTL, HTTP, TCP, GRPC and AliasService",
            );
        }
    };
    let Some((host, Ok(port))) = target.rsplit_once(':').map(|(host, port)| (host, port.parse()))
    else {
        return invalid(format!("Invalid check: the target is {target:?}, expected host:port"));
    };
    definition.options.port = Some(port);
    definition.host = Some(host.trim_matches(['[', ']']).to_owned()).filter(|it| !it.is_empty());
    Ok(definition)
}

/// Returns an HTTP check and its target as `host:port`.
fn http_check(
    url: &str, fields: &mut JsonFields,
) -> Result<(CheckDefinition, String), ConsulError> {
    let uri: Uri = url.parse().unwrap_or_default();
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), uri.authority())
    else {
        return invalid("Invalid check: HTTP must be an http:// or https:// URL");
    };
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut definition =
        CheckDefinition::of_kind(CheckKind::Http(format!("{}{query}", uri.path())));
    let options = &mut definition.options;
    let (user, target) = authority.as_str().rsplit_once('@').unwrap_or(("", authority.as_str()));
    if !user.is_empty() {
        let mut credentials: Vec<u8> = percent_decode_str(user).collect();
        credentials.extend((!user.contains(':')).then_some(b':'));
        let value = format!("Basic {}", STANDARD.encode(credentials));
        options.headers.insert("authorization".to_owned(), value);
    }
    if authority.host().parse::<IpAddr>().is_err() {
        options.headers.insert("host".to_owned(), target.to_owned());
    }
    let headers: BTreeMap<String, Vec<String>> = fields.take("Header")?.unwrap_or_default();
    options.headers.extend(headers.iter().map(|(name, all)| (name.to_lowercase(), all.join(", "))));
    options.headers.remove("connection");
    let method = fields.take::<String>("Method")?.map(|method| method.to_ascii_uppercase());
    (options.method, options.body) =
        (method.filter(|method| method != "GET"), fields.take("Body")?);
    options.follows_redirects = !fields.take("DisableRedirects")?.unwrap_or(false);
    (options.tls, options.allows_warning) = (scheme == "https", true);
    let default_port = match (target == authority.host(), options.tls) {
        (false, _) => "",
        (true, false) => ":80",
        (true, true) => ":443",
    };
    Ok((definition, format!("{target}{default_port}")))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn with_check(check: &str) -> Result<CheckDefinition, ConsulError> {
        let body = format!(
            r#"{{"name":"pg","id":"pg/a","PORT":1,"enable_tag_override":true,"Proxy":null,"check":{{{check}}}}}"#
        );
        service(body.as_bytes()).map(|mut service| service.checks.remove(0))
    }

    #[test]
    fn check_targets_are_split_into_host_and_port() {
        let http = |path: &str| CheckKind::Http(path.to_owned());
        let cases = [
            (r#""http":"http://[::1]:8008/a?b""#, http("/a?b"), Some("::1"), 8008),
            (r#""HTTP":"https://localhost""#, http("/"), Some("localhost"), 443),
            (r#""tcp":":22","TTL":"0s""#, CheckKind::Tcp, None, 22),
            (r#""grpc":"h:9/a.B""#, CheckKind::Grpc("a.B".to_owned()), Some("h"), 9),
        ];
        for (text, kind, host, port) in cases {
            let found = with_check(&format!(r#"{text},"interval":1500000000"#)).unwrap();
            assert_eq!((found.check.kind.clone(), found.host.as_deref()), (kind, host), "{text}");
            assert_eq!((found.options.port, found.check.timeout_ms), (Some(port), 1500));
            assert_eq!(found.id(), "service:pg/a");
        }
    }

    #[test]
    fn checks_that_cannot_be_honored_are_rejected() {
        let cases = [
            (r#""script_args":["/bin/true"]"#, "Scripts are disabled"),
            (r#""ttl":"5s","tcp":"h:1""#, "Interval and TTL cannot both"),
            (r#""grpc":"h:1","tcp":"h:1""#, "exactly one of"),
            (r#""http":"http://h:99999""#, "Invalid check"),
            (r#""grpc":"h:1","GRPCUseTLS":true"#, "\"GRPCUseTLS\", which is not supported"),
        ];
        for (text, expected) in cases {
            let error = with_check(&format!(r#"{text},"interval":"0.5s""#)).unwrap_err();
            assert!(error.to_string().contains(expected), "{text}: {error}");
        }
    }
}
