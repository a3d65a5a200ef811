//! `mesh service adopt --from`: puts a fleet on the mesh step by step, or takes it off.
//!
//! Calls work in every state between two steps, and the servers store that state. Each step changes
//! only what is not done yet, so the command can be interrupted and run again.

mod checks;
mod hosts;
mod removal;
mod steps;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use mesh_core::adoption::{AdoptedInstance, audit_services, parse_hosts_file};
use mesh_core::name::{NodeName, ServiceName};
use serde_json::json;

use self::hosts::{Fleet, Plans};
use super::fleet::{HOSTS_FILE, POLICY_FILE};
use crate::commands::service::args::{AddedAdoptArgs, ServiceAdoptArgs};
use crate::context::Context;
use crate::error::CliError;
use crate::util::input::read_text;

/// The source under which the policy is stored.
const POLICY_SOURCE: &str = "adoption";

const AUDIT_FOR: Duration = Duration::from_secs(86_400);
const CHECK_FOR: Duration = Duration::from_secs(30);

/// The files of a proposal, as the operator has reviewed them.
struct ReviewedProposal {
    policy: String,
    hosts: BTreeMap<NodeName, BTreeMap<ServiceName, AdoptedInstance>>,
    /// The services that have a port.
    callees: BTreeSet<ServiceName>,
}

pub(crate) async fn run(
    context: &Context, directory: &Path, args: &ServiceAdoptArgs, added: &AddedAdoptArgs,
) -> Result<(), CliError> {
    if args.undo && added.check_for.or(added.audit_for).is_some() {
        let cause = "an undo has no checks and no audit, so omit --check-for and --audit-for";
        return Err(CliError::Usage(cause.to_owned()));
    }
    let check_for = added.check_for.unwrap_or(CHECK_FOR);
    // Hosts record times in seconds, and end a trial after five minutes.
    if !(2..=120).contains(&check_for.as_secs()) {
        return Err(CliError::Usage("--check-for must be from 2s to 2m".to_owned()));
    }
    // An undo goes by what the servers have, so that it also works with broken or lost files.
    let proposal = (!args.undo).then(|| ReviewedProposal::read(directory)).transpose()?;
    let mut fleet = Fleet::connect(context, check_for, added.max_wait(), added.force).await?;
    let before = fleet.plans();
    match &proposal {
        Some(proposal) if args.dry_run => steps::validate(&mut fleet, proposal).await?,
        Some(proposal) => {
            steps::adopt(&mut fleet, proposal, added.audit_for.unwrap_or(AUDIT_FOR)).await?;
        }
        None if args.dry_run => {}
        None => removal::undo(&mut fleet).await?,
    }
    let instances = match &proposal {
        Some(proposal) => Vec::from_iter(proposal.hosts.values()),
        None => before.values().map(|plan| &plan.instances).collect(),
    };
    let hosts = instances.iter().filter(|all| !all.is_empty()).count();
    let services = BTreeSet::from_iter(instances.iter().flat_map(|all| all.keys())).len();
    let value = json!({ "services": services, "hosts": hosts, "changed": fleet.has_changed });
    let verb = match (args.dry_run, args.undo) {
        (true, true) => "would leave the mesh",
        (true, false) => "would be adopted",
        (false, true) => "has left the mesh",
        (false, false) => "is adopted",
    };
    context
        .output
        .show(&value, || format!("the fleet {verb} (services: {services}, hosts: {hosts})"))
}

impl ReviewedProposal {
    fn read(directory: &Path) -> Result<Self, CliError> {
        let [hosts_file, policy_file] = [HOSTS_FILE, POLICY_FILE].map(|name| directory.join(name));
        let hosts = parse_hosts_file(&read_text(&hosts_file)?)
            .map_err(|error| CliError::file("use", &hosts_file, error))?;
        if hosts.is_empty() {
            let cause = "it has no instance; to remove all of them, use --undo";
            return Err(CliError::file("use", &hosts_file, cause));
        }
        let listening = hosts.values().flatten().filter(|(_, instance)| instance.port.is_some());
        let callees = listening.map(|(service, _)| service.clone()).collect();
        Ok(Self { policy: read_text(&policy_file)?, hosts, callees })
    }

    /// Returns the policy with the `audited` services in audit mode.
    fn policy(&self, audited: &BTreeSet<ServiceName>) -> Result<String, CliError> {
        audit_services(&self.policy, &self.callees, audited)
            .map_err(|error| CliError::file("use", Path::new(POLICY_FILE), error))
    }

    /// Returns whether the adopted instance `old` can stay registered.
    fn keeps(&self, node: &NodeName, service: &ServiceName, old: &AdoptedInstance) -> bool {
        let new = self.instance(node, service);
        new.is_some_and(|new| {
            old.port.is_none() || (new.port, new.address) == (old.port, old.address)
        })
    }

    /// Returns the callers that would be removed and added again while rules are enforced.
    fn replaced_callers(&self, plans: &Plans) -> Vec<String> {
        let (mut found, is_enforced) =
            (Vec::new(), plans.values().any(|plan| !plan.enforced.is_empty()));
        for (node, plan) in plans.iter().filter(|_| is_enforced) {
            for (service, old) in &plan.instances {
                let mut new = self.hosts.get(node).into_iter().flat_map(BTreeMap::values);
                let returns = (old.unit.is_some() || old.user.is_some())
                    && new.any(|new| new.unit == old.unit && new.user == old.user);
                if returns && !self.keeps(node, service, old) {
                    found.push(format!("{service} on {node}"));
                }
            }
        }
        found
    }

    fn instance(&self, node: &NodeName, service: &ServiceName) -> Option<&AdoptedInstance> {
        self.hosts.get(node)?.get(service)
    }
}
