//! Converts the requests and responses of `/v1/session`.

use std::collections::BTreeMap;

use mesh_core::kv::Session;
use mesh_core::name::{NodeName, ServiceName};
use serde_json::{Map, Value, json};

use crate::consul::definition::check_namespace;
use crate::consul::fields::{JsonFields, fold_key, invalid_duration};
use crate::consul::json::uuid;
use crate::consul::register::LocalCheck;
use crate::consul::request::{ConsulError, invalid, parse_duration};

/// Consul reads a smaller number as a lock delay in seconds, and a larger one as nanoseconds.
const SECONDS_MAX: u64 = 1_000;
const NS_PER_MS: u64 = 1_000_000;

/// Decodes the body of `/v1/session/create`, which may be empty, into a session with a new ID.
pub(super) fn parse(
    body: &[u8], (service, node): (&ServiceName, &NodeName),
    find_check: impl Fn(&str) -> Option<LocalCheck>,
) -> Result<Session, ConsulError> {
    let mut random = [0; 32];
    aws_lc_rs::rand::fill(&mut random).map_err(|_| failed("the kernel has no random numbers"))?;
    let mut session = Session::new(uuid(random), service.clone(), node.clone());
    let object: Option<Map<String, Value>> = match body.trim_ascii() {
        [] => None,
        text => serde_json::from_slice(text)
            .or_else(|error| invalid(format!("Request decode failed: {error}")))?,
    };
    let object = object.unwrap_or_default();
    // An empty list and a delay of 0 differ from the defaults.
    let given: BTreeMap<_, _> =
        object.iter().map(|(key, it)| (fold_key(key), it.clone())).collect();
    let given = |key: &str| given.get(&fold_key(key)).filter(|value| !value.is_null());
    let mut fields = JsonFields::new(object);
    session.name = fields.take("Name")?.unwrap_or_default();
    if fields
        .take::<String>("Node")?
        .is_some_and(|other| !other.eq_ignore_ascii_case(node.as_str()))
    {
        return Err(ConsulError::Denied(format!("a session of this agent belongs to node {node}")));
    }
    session.deletes_keys = match fields.take::<String>("Behavior")?.as_deref() {
        None | Some("release") => false,
        Some("delete") => true,
        Some(other) => return Err(failed(&format!("Invalid Behavior setting '{other}'"))),
    };
    session.ttl = fields.take("TTL")?.unwrap_or_default();
    session.ttl_ms = ttl_ms(&session.ttl)?;
    session.lock_delay_ms = given("LockDelay").map_or(Ok(session.lock_delay_ms), lock_delay_ms)?;
    if given("Checks").or(given("NodeChecks")).is_some() {
        session.node_checks = fields.take("NodeChecks")?.unwrap_or_default();
        session.node_checks.extend(fields.take::<Vec<String>>("Checks")?.unwrap_or_default());
    }
    for object in fields.take::<Vec<_>>("ServiceChecks")?.unwrap_or_default() {
        session.service_checks.extend(JsonFields::new(object).take::<String>("ID")?);
    }
    // Like Consul, this endpoint ignores unknown fields.
    check_namespace(&mut fields)?;
    let ids = session.node_checks.iter().chain(&session.service_checks);
    for id in ids.filter(|id| *id != Session::NODE_CHECK) {
        match find_check(id) {
            None => return Err(failed(&format!("Missing check '{id}' registration"))),
            Some(check) if check.is_critical => {
                return Err(failed(&format!("Check '{id}' is in critical state")));
            }
            Some(check) => session.watched.push((check.instance.spec.id, check.name)),
        }
    }
    Ok(session)
}

pub(super) fn to_json(sessions: &[Session]) -> Value {
    let describe = |session: &Session| {
        let service_checks =
            session.service_checks.iter().map(|id| json!({ "ID": id, "Namespace": "" }));
        let service_checks = Some(Vec::from_iter(service_checks)).filter(|all| !all.is_empty());
        json!({
            "ID": session.id,
            "Name": session.name,
            "Node": session.node,
            "LockDelay": session.lock_delay_ms.saturating_mul(NS_PER_MS),
            "Behavior": if session.deletes_keys { "delete" } else { "release" },
            "TTL": session.ttl,
            "NodeChecks": session.node_checks,
            "ServiceChecks": service_checks,
            "CreateIndex": session.index,
            "ModifyIndex": session.index,
        })
    };
    sessions.iter().map(describe).collect()
}

/// Patroni matches the start of the second message.
fn ttl_ms(text: &str) -> Result<u64, ConsulError> {
    match if text.is_empty() { Some(0) } else { parse_duration(text) } {
        None => Err(failed(&format!(
            "Session TTL '{text}' invalid: time: invalid duration {text}, expected one such as 30s"
        ))),
        Some(ms) if ms == 0 || Session::TTL_MS.contains(&ms) => Ok(ms),
        Some(ms) => Err(failed(&format!(
            "Invalid Session TTL '{}', must be between [10s=24h0m0s]",
            ms.saturating_mul(NS_PER_MS)
        ))),
    }
}

fn lock_delay_ms(value: &Value) -> Result<u64, ConsulError> {
    let of_number = |it: u64| if it < SECONDS_MAX { it * 1000 } else { it.div_ceil(NS_PER_MS) };
    match value.as_str().and_then(parse_duration).or(value.as_u64().map(of_number)) {
        Some(ms) => Ok(ms),
        None => invalid_duration("LockDelay", value),
    }
}

fn failed(message: &str) -> ConsulError {
    ConsulError::Failed(message.to_owned())
}
