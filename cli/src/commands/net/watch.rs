//! `mesh agent net watch`: puts back what the mesh's active units have set up, whenever another program
//! removes or changes it.
//!
//! It also owns the [`standby`] table, which no flush can remove.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use mesh_core::intercept::{ClosedPorts, REDIRECT_FILE, REDIRECT_TABLE, TABLE};
use mesh_net::files::write_atomic;
use mesh_net::rule_deletions::RuleDeletions;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};

use super::run::{is_starting, load_virtual_ips, virtual_ip_ports};
use super::standby;
use crate::context::Context;
use crate::error::CliError;
use crate::interception::agent::AgentSettings;
use crate::interception::args::Places;
use crate::interception::count::is_replaced;
use crate::interception::trial::RulesStore;
use crate::interception::{names, nft, units};
use crate::output::note;
use crate::util::subprocess;

/// How often everything is checked without an event from nftables.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

const TABLES: [&str; 4] = ["mesh", "mesh_virtual_ips", "mesh_redirects", "mesh_closed"];
const VIRTUAL_IP_TABLE: &str = "ip mesh_virtual_ips";

/// Runs until this executable is replaced on disk, so that systemd starts the new version.
pub(crate) async fn watch(context: &Context) -> Result<(), CliError> {
    let Some(Places { etc, state }) = context.added_args()? else { return Ok(()) };
    let deletions = RuleDeletions::subscribe(&TABLES, &[])
        .map_err(|error| CliError::Refused(format!("cannot watch nftables: {error}")))?;
    let mut owner = StandbyOwner::start(Standby::default(), &state).await?;
    let (mut rules, mut virtual_ips, mut last_errors) = (None::<String>, None, Vec::new());
    while !is_replaced() {
        let redirects = saved_script(REDIRECT_FILE).await;
        let closed = saved_script(ClosedPorts::FILE).await;
        let results = [
            heal_saved(REDIRECT_TABLE, "outbound", REDIRECT_FILE).await,
            heal_saved(ClosedPorts::TABLE, "closed", ClosedPorts::FILE).await,
            heal(TABLE, "mesh-net.service", &mut rules, async || reload_rules(&state).await).await,
            heal(VIRTUAL_IP_TABLE, "mesh-virtual-ips.service", &mut virtual_ips, async || {
                reload_virtual_ips(&etc).await
            })
            .await,
            heal_names(&etc).await,
        ];
        let errors: Vec<String> =
            results.into_iter().filter_map(|result| Some(result.err()?.to_string())).collect();
        errors.iter().filter(|error| !last_errors.contains(*error)).for_each(|error| note(error));
        last_errors = errors;
        if let (Some(rules), Some(virtual_ips)) = (&rules, &virtual_ips)
            && let standby = Standby::of(rules, virtual_ips, &(redirects + &closed))
            && standby != owner.standby
        {
            // Only one process can own the table. A flush in between is found by the next check.
            let _: std::io::Result<()> = owner.process.kill().await;
            owner = StandbyOwner::start(standby, &state).await?;
            continue;
        }
        deletions.next(CHECK_INTERVAL).await;
        if !matches!(owner.process.try_wait(), Ok(None)) {
            return Err(CliError::Refused("the nft of the standby table has exited".to_owned()));
        }
    }
    Ok(())
}

/// Calls `load`, which returns its script, if `table` is not as it was last `seen`, and its `unit` is
/// active. A change by the mesh's own commands is loaded once more, which has no effect.
async fn heal(
    table: &str, unit: &str, seen: &mut Option<String>,
    load: impl AsyncFn() -> Result<String, CliError>,
) -> Result<(), CliError> {
    let listing = nft::listing_of(table).await?;
    // The standby table keeps its copy of the rules that the unit is about to load again.
    if seen.as_ref().is_some_and(|seen| *seen != listing) && is_starting(unit).await {
        return Ok(());
    }
    if seen.as_ref().map_or(!listing.is_empty(), |seen| *seen == listing)
        || !is_active(unit).await?
    {
        *seen = Some(listing);
        return Ok(());
    }
    let (script, loaded) = (load().await?, nft::listing_of(table).await?);
    if loaded != listing {
        note(&format!("restored the nftables table {table}, which another program had changed"));
    }
    // Another flush may have followed the load.
    *seen = (!loaded.is_empty() || !script.contains('{')).then_some(loaded);
    Ok(())
}

/// Returns the script that the firewall helper has saved, or nothing.
async fn saved_script(file: &str) -> String {
    tokio::fs::read_to_string(file).await.unwrap_or_default()
}

/// Loads `file` if the `chain` of its `table` has no rules. The agent corrects the rest.
async fn heal_saved(table: &str, chain: &str, file: &str) -> Result<(), CliError> {
    let list = format!("list chain {table} {chain}");
    if !Path::new(file).exists()
        || subprocess::run("nft", &[&list], None).await?.stdout.contains(" return")
        || !is_active("mesh-redirects.service").await?
    {
        return Ok(());
    }
    // The helper removes the file before it deletes a table.
    let script = saved_script(file).await;
    if script.is_empty() {
        return Ok(());
    }
    note(&format!("restoring the nftables table {table}, which another program had flushed"));
    nft::load(&script).await
}

async fn reload_rules(state: &Path) -> Result<String, CliError> {
    RulesStore::open(state).await?.reload().await
}

async fn reload_virtual_ips(etc: &Path) -> Result<String, CliError> {
    load_virtual_ips(virtual_ip_ports(etc)?).await
}

async fn heal_names(etc: &Path) -> Result<(), CliError> {
    if names::is_lost().await && is_active("mesh-names.service").await? {
        names::up(&AgentSettings::read(etc)?).await?;
    }
    Ok(())
}

/// Returns whether `unit` is active or reloading.
async fn is_active(unit: &str) -> Result<bool, CliError> {
    Ok(subprocess::run("systemctl", &["is-active", "--quiet", unit], None).await?.success)
}

/// The contents of the standby table.
#[derive(Default, PartialEq, Eq)]
struct Standby {
    copies: String,
    /// The IDs of the cgroups that `copies` names. They change when a unit restarts.
    cgroups: Vec<u64>,
}

impl Standby {
    fn of(rules: &str, virtual_ips: &str, redirects: &str) -> Self {
        let (running, mut registrations): (Vec<_>, String) =
            units::running(rules).into_iter().unzip();
        let cgroups = running.iter().filter_map(units::cgroup_id).collect();
        let elements =
            redirects.split_inclusive('\n').filter(|line| line.starts_with("add element "));
        registrations.extend(elements.map(|line| line.replace(REDIRECT_TABLE, TABLE)));
        Self { copies: standby::copies(&[rules, virtual_ips, redirects], &registrations), cgroups }
    }
}

/// An `nft` process that owns the standby table, and otherwise waits for input.
struct StandbyOwner {
    standby: Standby,
    process: Child,
}

impl StandbyOwner {
    async fn start(standby: Standby, state: &Path) -> Result<Self, CliError> {
        let mut commands = String::new();
        // Before Linux 5.12 these fail, and `nft` goes on with its next command.
        if !standby.copies.is_empty() {
            commands = standby::creation(&standby.copies);
            let file = state.join("standby.nft");
            match write_atomic(&file, standby.copies.as_bytes()) {
                Ok(()) => commands += &format!("include \"{}\"\n", file.display()),
                Err(error) => note(&format!("new connections will not survive a flush: {error}")),
            }
        }
        Self::spawn(standby, &commands)
            .await
            .map_err(|error| CliError::Refused(format!("cannot run nft: {error}")))
    }

    async fn spawn(standby: Standby, commands: &str) -> std::io::Result<Self> {
        let mut command = Command::new("nft");
        command.arg("-i").stdin(Stdio::piped()).stdout(Stdio::null()).kill_on_drop(true);
        let mut process = command.spawn()?;
        let input = process.stdin.as_mut().ok_or(std::io::ErrorKind::BrokenPipe)?;
        input.write_all(commands.as_bytes()).await?;
        Ok(Self { standby, process })
    }
}
