//! Decodes Consul's service and check definitions. Pure.
//!
//! Keys match in any case, with or without underscores, and a zero value counts as absent, as in Go.
//! A field that the mesh cannot honor is an error. The host file parser checks limits afterwards.

use std::collections::BTreeMap;
use std::net::IpAddr;

use http::Uri;
use http::uri::Authority;
use mesh_core::catalog::{InstanceSpec, POOL_KEY, WAKE_KEY};
use mesh_core::consul::labels;
use mesh_core::hostfile::{CheckFile, CheckKind, CheckOptions};
use mesh_core::policy::Meta;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::checks::{CRITICAL, CheckLabel, PASSING, WARNING, WARNING_MARK};
use super::request::{ConsulError, invalid, parse_duration};
use crate::health::ProbeResult;

/// Consul's default timeout of a probe, in milliseconds.
const TIMEOUT_MS: u64 = 10_000;

#[derive(Debug)]
pub(super) struct ServiceDefinition {
    pub(super) id: String,
    pub(super) name: String,
    /// An IP address or a host name.
    pub(super) address: Option<String>,
    pub(super) port: u16,
    pub(super) weight: u32,
    /// Includes the ID and the tags as labels.
    pub(super) meta: Meta,
    pub(super) checks: Vec<CheckDefinition>,
}

#[derive(Clone, Debug)]
pub(super) struct CheckDefinition {
    pub(super) label: CheckLabel,
    pub(super) check: CheckFile,
    pub(super) options: CheckOptions,
    /// The host that the check names, which must be this one.
    pub(super) host: Option<String>,
    /// The initial status.
    pub(super) status: Option<ProbeResult>,
}

impl CheckDefinition {
    pub(super) fn is_ttl(&self) -> bool {
        matches!(self.check.kind, CheckKind::Ttl(_))
    }
}

/// Decodes the body of `/v1/agent/service/register`.
pub(super) fn service(body: &[u8]) -> Result<ServiceDefinition, ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    let Some(name) = fields.take::<String>("Name")? else { return invalid("Missing service name") };
    let id = fields.take("ID")?.unwrap_or_else(|| name.clone());
    let mut meta: Meta = fields.take("Meta")?.unwrap_or_default();
    let is_reserved =
        |key: &str| key.starts_with(labels::PREFIX) || [POOL_KEY, WAKE_KEY].contains(&key);
    if let Some(key) = meta.keys().find(|key| is_reserved(key)) {
        return invalid(format!("Invalid Service Meta: the key {key:?} is reserved"));
    }
    let tags: Vec<String> = fields.take("Tags")?.unwrap_or_default();
    if let Some(text) = tags.iter().chain([&id]).find(|text| !labels::is_tag(text)) {
        return invalid(format!(
            "Invalid tag or ID {text:?}, expected non-empty text without control characters"
        ));
    }
    labels::put(&mut meta, labels::TAGS, &tags);
    labels::put(&mut meta, labels::ID, &[&id]);
    let mut objects: Vec<Map<_, _>> = fields.take("Check")?.into_iter().collect();
    objects.extend(fields.take::<Vec<_>>("Checks")?.unwrap_or_default());
    let count = objects.len();
    let checks = objects.into_iter().enumerate().map(|(index, object)| {
        check(JsonFields::new(object), CheckLabel::numbered(&name, &id, index, count))
    });
    let checks = checks.collect::<Result<_, _>>()?;
    let mut weights = JsonFields::new(fields.take("Weights")?.unwrap_or_default());
    let weight = weights.take("Passing")?.unwrap_or(InstanceSpec::WEIGHT);
    weights.finish(&["Warning"])?;
    let (address, port) = (fields.take("Address")?, fields.take("Port")?);
    fields.finish(&["EnableTagOverride", "Token"])?;
    let Some(port) = port else { return invalid("Missing service port") };
    Ok(ServiceDefinition { id, name, address, port, weight, meta, checks })
}

/// Decodes the body of `/v1/agent/check/register` into the service's ID and the check.
pub(super) fn service_check(body: &[u8]) -> Result<(String, CheckDefinition), ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    let Some(name) = fields.take::<String>("Name")? else { return invalid("Missing check name") };
    let (id, service_id) =
        (fields.take("ID")?.unwrap_or_else(|| name.clone()), fields.take("ServiceID")?);
    let check = check(fields, CheckLabel { id, name, ..CheckLabel::default() })?;
    match service_id {
        Some(service_id) => Ok((service_id, check)),
        None => invalid("Missing ServiceID: node checks are not supported"),
    }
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
            "Invalid check status: {status:?}, expected passing, warning or critical"
        )),
    }
}

fn check(mut fields: JsonFields, default: CheckLabel) -> Result<CheckDefinition, ConsulError> {
    if ["Args", "ScriptArgs", "Script", "DockerContainerID"].iter().any(|key| fields.has(key)) {
        let message = "Scripts are disabled on this agent from remote calls; declare an exec check in a service file instead";
        return Err(ConsulError::Failed(message.to_owned()));
    }
    let label = CheckLabel {
        id: fields.take("CheckID")?.unwrap_or(default.id),
        name: fields.take("Name")?.unwrap_or(default.name),
        notes: fields.take("Notes")?.unwrap_or_default(),
        deregister_after_ms: fields.duration("DeregisterCriticalServiceAfter")?.unwrap_or(0),
    };
    let mut options = CheckOptions::default();
    let (kind, host) = check_kind(&mut fields, &mut options)?;
    let interval_ms = fields.duration("Interval")?.unwrap_or(0);
    if kind.is_tried() != (interval_ms > 0) {
        return invalid(
            "Invalid check: Interval must be > 0 for HTTP, TCP and GRPC checks, and absent for TTL checks",
        );
    }
    let check = CheckFile {
        kind,
        interval_ms,
        timeout_ms: fields.duration("Timeout")?.unwrap_or(TIMEOUT_MS).min(interval_ms),
        rise: fields.take("SuccessBeforePassing")?.unwrap_or(1),
        fall: fields.take("FailuresBeforeCritical")?.unwrap_or(1),
    };
    let status = fields.take::<String>("Status")?.map(|it| check_result(&it, "")).transpose()?;
    fields.finish(&["TLSSkipVerify", "FailuresBeforeWarning", "DisableRedirects", "Token"])?;
    Ok(CheckDefinition { label, check, options, host, status })
}

/// Returns the type of a check and the host that it probes.
fn check_kind(
    fields: &mut JsonFields, options: &mut CheckOptions,
) -> Result<(CheckKind, Option<String>), ConsulError> {
    let [http, tcp, grpc] = ["HTTP", "TCP", "GRPC"].map(|key| fields.take::<String>(key));
    let (kind, target) = match (fields.duration("TTL")?, http?, tcp?, grpc?) {
        (Some(ms), None, None, None) => return Ok((CheckKind::Ttl(ms), None)),
        (None, Some(url), None, None) => http_check(&url, fields, options)?,
        (None, None, Some(target), None) => (CheckKind::Tcp, target),
        (None, None, None, Some(target)) => {
            let (target, service) = target.split_once('/').unwrap_or((&target, ""));
            (CheckKind::Grpc(service.to_owned()), target.to_owned())
        }
        _ => return invalid("Invalid check: expected exactly one of TTL, HTTP, TCP and GRPC"),
    };
    let Some((host, Ok(port))) = target.rsplit_once(':').map(|(host, port)| (host, port.parse()))
    else {
        return invalid(format!("Invalid check: the target is {target:?}, expected host:port"));
    };
    options.port = Some(port);
    Ok((kind, Some(host.trim_matches(['[', ']']).to_owned()).filter(|host| !host.is_empty())))
}

/// Returns an HTTP check and its target as `host:port`.
fn http_check(
    url: &str, fields: &mut JsonFields, options: &mut CheckOptions,
) -> Result<(CheckKind, String), ConsulError> {
    let uri: Uri = url.parse().unwrap_or_default();
    let authority = uri.authority().filter(|it: &&Authority| !it.as_str().contains('@'));
    let (Some(scheme @ ("http" | "https")), Some(authority)) = (uri.scheme_str(), authority) else {
        return invalid(
            "Invalid check: HTTP must be an http:// or https:// URL without credentials",
        );
    };
    if fields.take::<String>("Method")?.is_some_and(|method| !method.eq_ignore_ascii_case("GET")) {
        return invalid("Invalid check: a Method other than GET is not supported");
    }
    options.tls = scheme == "https";
    if authority.host().parse::<IpAddr>().is_err() {
        options.headers.insert("host".to_owned(), authority.to_string());
    }
    let headers: BTreeMap<String, Vec<String>> = fields.take("Header")?.unwrap_or_default();
    options.headers.extend(headers.iter().map(|(name, all)| (name.to_lowercase(), all.join(", "))));
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let default_port = match (authority.as_str() == authority.host(), options.tls) {
        (false, _) => "",
        (true, false) => ":80",
        (true, true) => ":443",
    };
    Ok((CheckKind::Http(format!("{}{query}", uri.path())), format!("{authority}{default_port}")))
}

/// The fields of an object that have not been read yet, with their keys as the client wrote them.
struct JsonFields(BTreeMap<String, (String, Value)>);

impl JsonFields {
    fn parse(body: &[u8]) -> Result<Self, ConsulError> {
        let object = serde_json::from_slice(body);
        object.map(Self::new).or_else(|error| invalid(format!("Request decode failed: {error}")))
    }

    fn new(object: Map<String, Value>) -> Self {
        let set = object.into_iter().filter(|(_, value)| !is_zero(value));
        Self(set.map(|(key, value)| (fold_key(&key), (key, value))).collect())
    }

    fn has(&self, key: &str) -> bool {
        self.0.contains_key(&fold_key(key))
    }

    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Result<Option<T>, ConsulError> {
        let value = self.0.remove(&fold_key(key)).map(|(_, value)| serde_json::from_value(value));
        value.transpose().or_else(|error| invalid(format!("Request decode failed: {key}: {error}")))
    }

    /// Reads a Go duration or a number of nanoseconds, as milliseconds.
    fn duration(&mut self, key: &str) -> Result<Option<u64>, ConsulError> {
        let Some(value) = self.take::<Value>(key)? else { return Ok(None) };
        let nanoseconds = value.as_u64().map(|ns| ns.div_ceil(1_000_000));
        match value.as_str().and_then(parse_duration).or(nanoseconds) {
            Some(ms) => Ok(Some(ms).filter(|ms| *ms > 0)),
            None => invalid(format!(
                "Request decode failed: {key} is {value}, expected a duration such as \"10s\""
            )),
        }
    }

    /// Fails if a field is left, other than those that are documented to have `no_effect`.
    fn finish(mut self, no_effect: &[&str]) -> Result<(), ConsulError> {
        no_effect.iter().for_each(|key| drop(self.0.remove(&fold_key(key))));
        match self.0.values().next() {
            Some((key, _)) => invalid(format!(
                "Request decode failed: the field {key:?} is not supported: remove it"
            )),
            None => Ok(()),
        }
    }
}

fn fold_key(key: &str) -> String {
    key.replace('_', "").to_ascii_lowercase()
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
    }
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
            assert_eq!((found.check.kind, found.host.as_deref()), (kind, host), "{text}");
            assert_eq!((found.options.port, found.check.timeout_ms), (Some(port), 1500));
            assert_eq!(found.label.id, "service:pg/a");
        }
    }

    #[test]
    fn checks_that_cannot_be_honored_are_rejected() {
        let cases = [
            (r#""script_args":["/bin/true"]"#, "Scripts are disabled"),
            (r#""ttl":"5s","tcp":"h:1""#, "exactly one of"),
            (r#""http":"http://h","method":"POST""#, "other than GET"),
            (r#""http":"http://h:99999""#, "Invalid check"),
            (r#""grpc":"h:1","GRPCUseTLS":true"#, "\"GRPCUseTLS\" is not supported"),
        ];
        for (text, expected) in cases {
            let error = with_check(&format!(r#"{text},"interval":"0.5s""#)).unwrap_err();
            assert!(error.to_string().contains(expected), "{text}: {error}");
        }
    }
}
