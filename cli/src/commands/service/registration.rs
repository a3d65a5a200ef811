//! Verifies through the local agent that the servers accept newly declared instances.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use mesh_agent::status::Status;
use tokio::time::{Instant, sleep};

use crate::agent_socket::{AgentRequest, HostServices, query_agent};
use crate::error::CliError;
use crate::output::{note, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Long enough for the agent to retry an earlier rejection after the node policy was corrected.
const VERIFY_MAX: Duration = Duration::from_secs(5);
/// How long a rejection may take to arrive, if a certificate proves nothing because the service
/// already had one.
const REJECTION_WAIT: Duration = Duration::from_millis(300);

/// A verification that remembers the agent's status from before the instances were declared.
pub(super) struct RegistrationCheck<'a> {
    socket: &'a Path,
    before: Option<Status>,
}

/// What the agent's status shows about a registration.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accepted,
    /// The servers rejected an instance, with the reason.
    Rejected(String),
    /// The result is not known, with the reason.
    Unknown(String),
}

impl<'a> RegistrationCheck<'a> {
    /// Call this before declaring the instances.
    pub(super) async fn start(socket: &'a Path) -> Self {
        Self { socket, before: query_agent(socket, &AgentRequest::Status).await.ok() }
    }

    /// Waits for the servers' response to the registration of `instances`. Fails if they reject
    /// one, and only warns if there is no response.
    pub(super) async fn verify(&self, instances: &[String]) -> Result<(), CliError> {
        match self.wait(instances).await.unwrap_or_else(|error| Verdict::Unknown(error.to_string()))
        {
            Verdict::Accepted => Ok(()),
            Verdict::Rejected(reason) => Err(CliError::Refused(format!(
                "{}\n  hint: it stays declared on this host, and the agent registers it as soon as the servers accept it",
                sanitize(&reason)
            ))),
            Verdict::Unknown(reason) => {
                let reason = sanitize(reason.lines().next().unwrap_or_default());
                note(&format!("warning: the registration is not confirmed yet: {reason}"));
                Ok(())
            }
        }
    }

    async fn wait(&self, instances: &[String]) -> Result<Verdict, CliError> {
        let deadline = Instant::now() + VERIFY_MAX;
        let mut loaded_at: Option<Instant> = None;
        loop {
            let host: HostServices = query_agent(self.socket, &AgentRequest::Services).await?;
            let status: Status = query_agent(self.socket, &AgentRequest::Status).await?;
            let loaded = host.services.iter().filter(|one| instances.contains(&one.instance));
            let services: Vec<&str> = loaded.map(|one| one.service.as_str()).collect();
            let verdict = if services.len() < instances.len() {
                let problem = host.problems.first().map(|problem| format!(": {problem}"));
                Verdict::Unknown(format!(
                    "the agent has not loaded it{}",
                    problem.unwrap_or_default()
                ))
            } else {
                loaded_at = loaded_at.or_else(|| Some(Instant::now()));
                judge(&status, instances, &services)
            };
            let before = self.before.as_ref().map(|before| judge(before, instances, &services));
            let is_final = match &verdict {
                Verdict::Unknown(_) => status.server.is_none(),
                // The same rejection as before may be outdated.
                Verdict::Rejected(_) => before.as_ref() != Some(&verdict),
                Verdict::Accepted => {
                    before != Some(Verdict::Accepted)
                        || loaded_at.is_some_and(|at| at.elapsed() >= REJECTION_WAIT)
                }
            };
            if is_final || Instant::now() >= deadline {
                return Ok(verdict);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Judges the registration of `instances`, which belong to `services`. The servers issue a
/// service's certificate only after they have registered an instance of it.
fn judge(status: &Status, instances: &[String], services: &[&str]) -> Verdict {
    if status.server.is_none() {
        let reason = status.stream_error.as_deref().unwrap_or("it has just started");
        return Verdict::Unknown(format!("the agent is not connected to a server: {reason}"));
    }
    let mut refused = status.refused.iter();
    if let Some((id, reason)) =
        refused.find(|(id, _)| instances.iter().any(|one| one == id.as_str()))
    {
        return Verdict::Rejected(format!("the servers rejected instance {id}: {reason}"));
    }
    if let Some(error) = &status.register_error {
        return Verdict::Unknown(error.clone());
    }
    let certified: BTreeSet<&str> =
        status.leaves.keys().filter_map(|id| Some(id.rsplit_once("/svc/")?.1)).collect();
    match services.iter().copied().find(|service| !certified.contains(*service)) {
        Some(service) => Verdict::Unknown(format!("service {service} has no certificate yet")),
        None => Verdict::Accepted,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_agent::status::{StatusRegistry, Validity};
    use mesh_core::time::UnixMillis;

    use super::*;

    #[test]
    fn registration_is_accepted_once_its_service_has_a_certificate() {
        let mut status = StatusRegistry::new("web-7".parse().unwrap(), 1, UnixMillis(5)).status();
        let verdict = |status: &Status| judge(status, &["web-1".to_owned()], &["web"]);
        assert!(matches!(verdict(&status), Verdict::Unknown(why) if why.contains("not connected")));
        status.server = Some("ctl-1:7300".to_owned());
        assert!(matches!(verdict(&status), Verdict::Unknown(why) if why.contains("certificate")));
        let id = "spiffe://a.mesh/ns/default/dc/dc1/svc/web".to_owned();
        status.leaves.insert(id, Validity { begins: UnixMillis(1), ends: UnixMillis(9) });
        status.refused.insert("db-1".parse().unwrap(), "another instance".to_owned());
        assert_eq!(verdict(&status), Verdict::Accepted);
        status.refused.insert("web-1".parse().unwrap(), "node policy".to_owned());
        let want = "the servers rejected instance web-1: node policy".to_owned();
        assert_eq!(verdict(&status), Verdict::Rejected(want));
    }
}
