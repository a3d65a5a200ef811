//! `mesh service discover --all`: fetches the proposal for a fleet.

use std::path::PathBuf;
use std::time::Duration;

use mesh_core::adoption::{FleetProposal, GapKind};
use mesh_core::api_routes::route;

use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::output::comma_list;
use crate::util::files::file_separator;
use crate::util::time::coarse;

pub(super) const HOSTS_FILE: &str = "hosts.toml";
pub(super) const POLICY_FILE: &str = "policy.toml";

/// Longer than a server takes to ask all hosts.
pub(super) const GATHER_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn discover(context: &Context, out: Option<PathBuf>) -> Result<(), CliError> {
    let client = context.client()?.with_timeout(GATHER_TIMEOUT);
    let proposal = client.route::<route::AdoptionProposal>().send(&()).await?.value;
    if let Some(gap) = proposal.gaps.iter().find(|gap| gap.kind == GapKind::AdoptedHostMissing) {
        return Err(CliError::Unavailable(format!(
            "the proposal would lack the rules of the adopted host {}: {}\n  hint: bring that host \
             back, or remove it with `mesh node remove`",
            comma_list(&gap.nodes),
            gap.subject
        )));
    } else if proposal.hosts == 0 {
        return Err(CliError::Refused(
            "no host records its connections\n  hint: join hosts with `mesh join --adopt`, or run \
             `touch /etc/mesh/adopt` on those that have joined"
                .to_owned(),
        ));
    }
    let files = [(POLICY_FILE, proposal.policy_file()), (HOSTS_FILE, proposal.hosts_file())];
    let Some(directory) = out else {
        let parts = files.map(|(name, text)| format!("{}\n{text}", file_separator(name)));
        return context.output.show(&proposal, || parts.join("\n"));
    };
    std::fs::create_dir_all(&directory)
        .map_err(|error| CliError::file("create", &directory, error))?;
    // Any earlier proposal may have been edited, so only --force replaces it.
    let kind = OutputKind { name: "empty", start: "\0", is_renamed: false };
    files.iter().try_for_each(|(name, _)| kind.check(context, &directory.join(name)))?;
    for (name, text) in files {
        let path = directory.join(name);
        std::fs::write(&path, text).map_err(|error| CliError::file("write", &path, error))?;
    }
    context.output.show(&proposal, || {
        let directory = directory.display();
        format!(
            "{}\nwrote {POLICY_FILE} and {HOSTS_FILE} to {directory}\nnext: review both, and run \
             mesh service adopt --from {directory}",
            summary(&proposal)
        )
    })
}

fn summary(
    FleetProposal { hosts, observed_ms, services, rules, gaps, .. }: &FleetProposal,
) -> String {
    format!(
        "hosts: {hosts}, observed for at least {}\nservices: {}, allowed calls: {}, not covered: {}",
        coarse(*observed_ms),
        services.len(),
        rules.len(),
        gaps.len()
    )
}
