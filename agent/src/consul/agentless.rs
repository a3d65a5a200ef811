//! `catalog/register` and `catalog/deregister`. The servers keep these nodes, and decide about access.

pub(super) mod listing;

use mesh_core::api_routes::route;
use mesh_core::consul::agentless::{AgentlessChange, AgentlessCheck, AgentlessService};
use mesh_core::name::ServiceName;
use mesh_core::path::canonical_host;
use serde_json::Map;
use tokio::time::timeout;

use super::ConsulDeps;
use super::checks::CRITICAL;
use super::definition::{check_namespace, check_result, oversized_meta, weights};
use super::fields::JsonFields;
use super::own_writes::CATCH_UP_MAX;
use super::request::{ConsulError, invalid};

/// Stores the change in `body`, and waits until this agent's catalog has it.
pub(super) async fn write(
    deps: &ConsulDeps, caller: &ServiceName, body: &[u8], is_removal: bool,
) -> Result<(), ConsulError> {
    let mut fields = JsonFields::parse(body)?;
    if fields
        .take::<String>("Datacenter")?
        .is_some_and(|dc| dc != deps.identity.datacenter.as_str())
    {
        return failed("No path to datacenter");
    }
    let Some(name) = fields.take("Node")? else { return failed("Must provide node") };
    let mut change = if is_removal { removal(&mut fields)? } else { registration(&mut fields)? };
    check_namespace(&mut fields)?;
    fields.finish(&["ID", "Address", "TaggedAddresses", "WriteRequest", "Token", "Locality"])?;
    change.node.name = name;
    check_meta(&change)?;
    change.node.registrar = Some(caller.clone());
    let client = deps.clients.current();
    let sent = client.route::<route::ChangeAgentless>().idempotent().send(&change).await;
    let revision = sent.map_err(|error| ConsulError::of_servers(&error))?.revision;
    let mut catalog = deps.catalog.clone();
    let caught_up =
        catalog.wait_for(|copy| copy.as_ref().is_some_and(|copy| copy.revision >= revision));
    drop(timeout(CATCH_UP_MAX, caught_up).await);
    Ok(())
}

fn check_meta(change: &AgentlessChange) -> Result<(), ConsulError> {
    for (id, service) in &change.node.services {
        let too_many = "Node metadata cannot contain more than 64 key/value pairs".to_owned();
        let problem = (service.meta.len() > 64).then_some(too_many);
        if let Some(problem) = problem.or_else(|| oversized_meta(&service.meta, |_| true)) {
            let node = &change.node.name;
            return failed(&format!(
                "failed inserting service: Invalid Service Meta for node {node} and serviceID {id}: {problem}"
            ));
        }
    }
    Ok(())
}

fn removal(fields: &mut JsonFields) -> Result<AgentlessChange, ConsulError> {
    let mut change = AgentlessChange::default();
    change.is_removal = true;
    change
        .node
        .services
        .extend(fields.take::<String>("ServiceID")?.map(|id| (id, AgentlessService::default())));
    change
        .node
        .checks
        .extend(fields.take::<String>("CheckID")?.map(|id| (id, AgentlessCheck::default())));
    Ok(change)
}

fn registration(fields: &mut JsonFields) -> Result<AgentlessChange, ConsulError> {
    let mut change = AgentlessChange::default();
    change.keeps_node = fields.take("SkipNodeUpdate")?.unwrap_or(false);
    change.node.address = address(fields)?;
    if change.node.address.is_empty() && !change.keeps_node {
        return failed("Must provide address if SkipNodeUpdate is not set");
    }
    change.node.meta = fields.take("NodeMeta")?.unwrap_or_default();
    let given = Some(fields.child("Service")?).filter(|given| !given.is_empty());
    change.node.services.extend(given.map(service).transpose()?);
    let mut checks: Vec<Map<_, _>> = fields.take("Checks")?.unwrap_or_default();
    checks.extend(fields.take::<Map<_, _>>("Check")?);
    change.node.checks =
        checks.into_iter().map(JsonFields::new).map(check).collect::<Result<_, _>>()?;
    Ok(change)
}

fn service(mut fields: JsonFields) -> Result<(String, AgentlessService), ConsulError> {
    let Some(name) = fields.take("Service")? else {
        return failed("Must provide service name with ID");
    };
    let mut service = AgentlessService::default();
    service.name = name;
    service.address = address(&mut fields)?;
    service.port = fields.take("Port")?.unwrap_or(0);
    service.tags = fields.take("Tags")?.unwrap_or_default();
    service.meta = fields.take("Meta")?.unwrap_or_default();
    service.weights = weights(fields.child("Weights")?)?;
    let id = fields.take("ID")?.unwrap_or_else(|| service.name.clone());
    check_namespace(&mut fields)?;
    fields.child("Proxy")?.finish(&[])?;
    fields.finish(&[
        "TaggedAddresses",
        "EnableTagOverride",
        "CreateIndex",
        "ModifyIndex",
        "Locality",
    ])?;
    Ok((id, service))
}

/// As in Consul, nothing runs the check's `Definition`.
fn check(mut fields: JsonFields) -> Result<(String, AgentlessCheck), ConsulError> {
    let mut check = AgentlessCheck::default();
    check.name = fields.take("Name")?.unwrap_or_default();
    check.service_id = fields.take("ServiceID")?.unwrap_or_default();
    check.status = fields.take("Status")?.unwrap_or_else(|| CRITICAL.to_owned());
    check.notes = fields.take("Notes")?.unwrap_or_default();
    check.output = fields.take("Output")?.unwrap_or_default();
    check_result(&check.status, "")?;
    let id = fields.take("CheckID")?.unwrap_or_else(|| check.name.clone());
    check_namespace(&mut fields)?;
    fields.finish(&[
        "Node",
        "ServiceName",
        "ServiceTags",
        "Type",
        "Definition",
        "CreateIndex",
        "ModifyIndex",
    ])?;
    Ok((id, check))
}

/// Agents resolve a host name, so it must not be one of their own.
fn address(fields: &mut JsonFields) -> Result<String, ConsulError> {
    let text: String = fields.take("Address")?.unwrap_or_default();
    let is_name =
        !text.contains(':') && canonical_host(&text).is_ok_and(|name| !name.ends_with(".consul"));
    if text.is_empty() || is_name || text.parse::<std::net::IpAddr>().is_ok() {
        return Ok(text);
    }
    invalid(format!(
        "Invalid service address {text:?}, expected an IP address or a host name outside .consul"
    ))
}

fn failed<T>(message: &str) -> Result<T, ConsulError> {
    Err(ConsulError::Failed(message.to_owned()))
}
