//! `mesh service list` and `mesh service show`, which also say why an instance gets no traffic.

use std::collections::BTreeMap;

use mesh_agent::status::Status;
use mesh_core::name::ServiceName;
use serde::Serialize;

use super::render;
use crate::agent_socket::{AgentRequest, HostServices, SocketArgs, query_agent};
use crate::commands::hints::note_conditions;
use crate::context::Context;
use crate::error::CliError;

/// The output of `mesh service list`.
#[derive(Debug, Default, Serialize)]
pub(super) struct HostListing {
    #[serde(flatten)]
    pub(super) host: HostServices,
    /// The servers' reasons for rejecting registrations, by instance.
    pub(super) refused: BTreeMap<String, String>,
    /// The output of the failing checks, by instance and check.
    pub(super) failing: BTreeMap<String, BTreeMap<String, String>>,
    /// Why the agent cannot register anything at present.
    pub(super) register_error: Option<String>,
    /// The instances that are gateways.
    #[serde(skip)]
    pub(super) gateways: Vec<String>,
}

/// Lists this host's instances.
pub(super) async fn list(context: &Context, socket: &SocketArgs) -> Result<(), CliError> {
    let host: HostServices = query_agent(&socket.socket, &AgentRequest::Services).await?;
    let status: Status = query_agent(&socket.socket, &AgentRequest::Status).await?;
    let listeners = status.listeners.iter().filter(|line| status.is_gateway_listener(line));
    let gateways = listeners.map(|line| line.instance.to_string()).collect();
    let failing = status.instances.into_iter().filter(|(_, line)| !line.failing.is_empty());
    let listing = HostListing {
        host,
        refused: status.refused.into_iter().map(|(id, why)| (id.to_string(), why)).collect(),
        failing: failing.map(|(id, line)| (id.to_string(), line.failing)).collect(),
        register_error: status.register_error,
        gateways,
    };
    context.output.show(&listing, || render::host_services(&listing))
}

/// Shows one service and its problems.
pub(crate) async fn show(context: &Context, service: &ServiceName) -> Result<(), CliError> {
    let client = context.client()?;
    let response = client.service(service, context.read()).await;
    let problems = match &response {
        Err(error) if error.api().is_none() => Vec::new(),
        // Older servers lack this route, and the service is worth showing without it.
        Ok(_) | Err(_) => client.problems().await.unwrap_or_default().problems,
    };
    let problems = problems.iter().filter(|problem| problem.service.as_ref() == Some(service));
    let problems: String =
        problems.map(|problem| format!("\n{}", render::problem(problem))).collect();
    let response = match response {
        Ok(response) => response.value,
        // A service whose only instance was rejected does not exist.
        Err(error) if !problems.is_empty() && error.has_code("not_found") => {
            return Err(CliError::Refused(format!("{}{problems}", CliError::from(error))));
        }
        Err(error) => return Err(error.into()),
    };
    let gap = if problems.is_empty() { "" } else { "\n" };
    context.output.show(&response, || format!("{}{gap}{problems}", render::service(&response)))?;
    note_conditions(&client, |condition| {
        condition.kind == "unit_not_running" && condition.service.as_ref() == Some(service)
    })
    .await;
    Ok(())
}
