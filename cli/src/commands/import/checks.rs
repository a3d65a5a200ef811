//! Translates health checks.

use std::collections::BTreeMap;
use std::net::IpAddr;

use mesh_net::registry_client::{RegistryAccess, Url};
use serde_json::{Value, json};

use super::draft::section;
use super::entry::ConsulEntry;
use super::names::NameMap;

/// Consul's defaults, which differ from ours.
const TIMEOUT_MS: u64 = 10_000;
const THRESHOLD: u32 = 1;

type Pairs = Vec<(&'static str, Value)>;

/// The instance that a check belongs to.
pub(super) struct CheckedInstance<'a> {
    pub(super) id: &'a str,
    pub(super) address: Option<&'a str>,
    pub(super) port: Option<u16>,
}

impl CheckedInstance<'_> {
    /// Returns the table for `check`. `ids` has the instances of the same node.
    pub(super) fn translate(&self, mut check: ConsulEntry, ids: &NameMap) -> Option<String> {
        if check.peek("Node").is_some() {
            check = definition_of(check)?;
        }
        check.ignore(&["ID", "CheckID", "Name", "Notes", "ServiceID"]);
        let is_remote = check.peek("AliasNode").or(check.peek("DockerContainerID")).is_some();
        let pairs = if is_remote {
            None
        } else if let Some(ttl) = check.duration("TTL") {
            Some(vec![("ttl", json!(ttl))])
        } else if let Some(alias) = check.text("AliasService") {
            let Some(id) = ids.find(&alias) else {
                check.skip(format!("it is an alias of {alias}, which is not an imported instance"));
                return None;
            };
            Some(vec![("alias", json!(id))])
        } else {
            self.probe(&mut check).map(|probe| [probe, schedule(&mut check)].concat())
        };
        if pairs.is_none() {
            check.skip(
                "expected a valid HTTP, TCP, plaintext gRPC, script, TTL or local alias check",
            );
        }
        Some(section(&format!("[[instance.{}.check]]", self.id), pairs?))
    }

    fn probe(&self, check: &mut ConsulEntry) -> Option<Pairs> {
        let command = check.take::<Vec<String>>("Args").or_else(|| check.take("ScriptArgs"));
        if let Some(command) = command {
            check.note("a script runs in the agent's sandbox, must belong to root, and fails with exit code 1");
            return Some(vec![("exec", json!(command))]);
        }
        let with_scheme = |address: String| RegistryAccess::parse_url(&format!("http://{address}"));
        let (mut pairs, url) = if let Some(url) = check.text("HTTP") {
            let url = RegistryAccess::parse_url(&url)?;
            (http(check, &url), url)
        } else if let Some(address) = check.text("TCP") {
            let host = if address.starts_with(':') { "localhost" } else { "" };
            (vec![("tcp", json!(true))], with_scheme(format!("{host}{address}"))?)
        } else {
            let url = with_scheme(check.text("GRPC").filter(|_| !check.flag("GRPCUseTLS"))?)?;
            let service = url.path().trim_start_matches('/');
            (vec![("grpc", if service.is_empty() { json!(true) } else { json!(service) })], url)
        };
        let host = url.host_str()?.trim_matches(['[', ']']);
        let is_loopback =
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
        if self.address.map_or(!is_loopback, |address| address != host) {
            check.note(format!(
                "will probe {} instead of {host}",
                self.address.unwrap_or("127.0.0.1")
            ));
        }
        let port = url.port_or_known_default().filter(|port| Some(*port) != self.port);
        pairs.push(("port", json!(port)));
        Some(pairs)
    }
}

fn http(check: &mut ConsulEntry, url: &Url) -> Pairs {
    if let Some(method) = check.text("Method").filter(|method| method != "GET") {
        check.note(format!("will use GET instead of {method}"));
    }
    let is_tls = url.scheme() == "https";
    if !check.flag("TLSSkipVerify") && is_tls {
        check.note("will not verify the certificate");
    }
    check.ignore(&["DisableRedirects"]);
    let headers = check.map::<Vec<String>>("Header").into_iter();
    let headers: BTreeMap<_, _> = headers.map(|(name, values)| (name, values.join(", "))).collect();
    let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
    vec![
        ("http", json!(format!("{}{query}", url.path()))),
        ("header", json!(headers)),
        ("tls", json!(is_tls.then_some(true))),
    ]
}

fn schedule(check: &mut ConsulEntry) -> Pairs {
    let interval = check.duration("Interval").unwrap_or_else(|| "10s".to_owned());
    let written = check.duration("Timeout");
    let mut timeout = written.clone().unwrap_or_else(|| format!("{}s", TIMEOUT_MS / 1_000));
    if mesh_core::time::parse_millis(&timeout) > mesh_core::time::parse_millis(&interval) {
        timeout.clone_from(&interval);
        if written.is_some() {
            check.note(format!("the timeout is shortened to the interval, {interval}"));
        }
    }
    vec![
        ("interval", json!(interval)),
        ("timeout", json!(timeout)),
        ("rise", json!(check.take("SuccessBeforePassing").unwrap_or(THRESHOLD))),
        ("fall", json!(check.take("FailuresBeforeCritical").unwrap_or(THRESHOLD))),
    ]
}

/// Returns the definition of a check in the catalog. Agents do not publish theirs, but the output
/// of a successful probe names its target.
fn definition_of(mut status: ConsulEntry) -> Option<ConsulEntry> {
    let definition = status.child("Definition");
    let [output, id] = ["Output", "CheckID"].map(|key| status.text(key).unwrap_or_default());
    let (interval, timeout) = (status.duration("Interval"), status.duration("Timeout"));
    status.discard();
    if !definition.is_empty() {
        return Some(definition);
    }
    let target = |prefix: &str| Some(output.strip_prefix(prefix)?.split_once(": ")?.0);
    let (http, tcp) = (target("HTTP GET "), target("TCP connect "));
    if http.or(tcp).is_none() {
        status.skip(format!("the API has no definition of {id}: import this host's files"));
        return None;
    }
    status.note("derived from its last output: import this host's files for its other settings");
    let derived = json!({ "HTTP": http, "TCP": tcp, "Interval": interval, "Timeout": timeout });
    Some(status.nested(&id, derived))
}
