//! Runs `mesh agent intercept`.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mesh_core::api::{EndpointStatus, NameStatus, ProxyView};
use mesh_core::intercept::{Caller, SSH_PORT, Table, Verdict};

use super::args::{ExplainArgs, InterceptArgs, InterceptCommand};
use super::render::{self, AddressExplanation};
use crate::agent_socket::{AgentRequest, query_agent};
use crate::commands::service::adopt::agent_socket_path;
use crate::context::Context;
use crate::error::CliError;
use crate::interception::args::Places;
use crate::interception::transparency;
use crate::interception::trial::{self, RulesStore};
use crate::interception::{DesiredRules, nft, probe, uid_of};
use crate::output::note;
use crate::util::subprocess;

/// Without `--confirm`, rules are rolled back after this long if the command never finishes
/// applying them.
const ROLLBACK_AFTER: Duration = Duration::from_secs(30);

/// `mesh agent intercept`.
pub(crate) async fn run(context: &Context, args: InterceptArgs) -> Result<(), CliError> {
    let paths = args.places;
    match args.command {
        InterceptCommand::Plan => plan(context, &paths).await,
        InterceptCommand::Apply { confirm, probe } => apply(context, &paths, confirm, &probe).await,
        InterceptCommand::Confirm => match confirm_pending(&paths).await? {
            true => print_state(
                context,
                "kept",
                "the rules are confirmed and will persist across reboots",
            ),
            false => {
                let hint = "rules await confirmation only after `mesh agent intercept apply --confirm 60s`";
                Err(CliError::Refused(format!("no rules are pending confirmation\n  hint: {hint}")))
            }
        },
        InterceptCommand::Verify => verify(context, &paths).await,
        InterceptCommand::Explain(args) => explain(context, &paths, args).await,
        InterceptCommand::Callers => {
            let desired = DesiredRules::read(&paths).await?;
            let callers = nft::callers(Some(&desired.table)).await?;
            context.output.show(&callers, || render::plain_callers(&callers))
        }
        InterceptCommand::Undo => {
            RulesStore::open(&paths.state).await?.undo().await?;
            trial::copy_for_boot(&paths);
            print_state(
                context,
                "gone",
                "the mesh's rules were removed; other nftables rules are unchanged",
            )
        }
    }
}

/// The current nftables listing (`current`) and the listing after a change (`planned`).
struct RulesChange {
    current: String,
    planned: String,
}

impl RulesChange {
    async fn preview(script: &str) -> Result<Self, CliError> {
        let planned = nft::dry_run(script).await?;
        Ok(Self { current: nft::listing().await?, planned })
    }

    fn is_none(&self) -> bool {
        self.current == self.planned
    }

    fn show(&self, context: &Context, action: &str) -> Result<(), CliError> {
        let value = serde_json::json!({ "now": self.current, "then": self.planned });
        context.output.show(&value, || render::rules(action, &self.current, &self.planned))
    }
}

async fn confirm_pending(paths: &Places) -> Result<bool, CliError> {
    let store = RulesStore::open(&paths.state).await?;
    let is_confirmed = store.confirm_pending().await.inspect(|_| trial::copy_for_boot(paths))?;
    // The unit opens the store too.
    drop(store);
    let has_rules = trial::confirmed(&paths.state)?.is_some_and(|rules| rules.contains('{'));
    if is_confirmed && has_rules && paths.state == Path::new(trial::CONFIRMED_DIR) {
        enable_rules_unit().await;
    }
    Ok(is_confirmed)
}

/// Without that unit, a reboot or a reload of the firewall would open the `strict` ports.
async fn enable_rules_unit() {
    let state = subprocess::query("systemctl", &["is-enabled", "mesh-net"]).await;
    if state.is_ok_and(|state| state.stdout.trim() == "disabled") {
        match subprocess::query("systemctl", &["enable", "--now", "mesh-net"]).await {
            Ok(output) if output.success => note("enabled mesh-net.service, which keeps the rules"),
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                note("mesh-net.service, which keeps the rules, is still starting");
            }
            _ => note(
                "warning: the rules end with a reboot or a reload of the firewall\n  hint: run \
                 `systemctl enable --now mesh-net`",
            ),
        }
    }
}

async fn plan(context: &Context, paths: &Places) -> Result<(), CliError> {
    let desired = DesiredRules::read(paths).await?;
    desired.egress_gaps().iter().for_each(|gap| note(gap));
    RulesChange::preview(&desired.table.script()).await?.show(context, "would change")
}

async fn apply(
    context: &Context, paths: &Places, confirm: Option<Duration>, extra_probes: &[SocketAddr],
) -> Result<(), CliError> {
    let desired = DesiredRules::read(paths).await?;
    if !extra_probes.is_empty() && desired.table.users.is_empty() {
        let text =
            "--probe tests addresses as the users listed in intercept.toml, but it lists none";
        return Err(CliError::Usage(text.to_owned()));
    }
    let port = desired.table.agent_ports.first();
    if desired.takes() && !probe::agent_is_listening(port).await {
        let hint = "start mesh-agent, or check `intercept` in agent.toml";
        let text = format!("nothing was changed: no agent listens on 127.0.0.1:{port}");
        return Err(CliError::Refused(format!("{text}\n  hint: {hint}")));
    }
    desired.strict_addresses.check_other_listeners()?;
    let script = desired.table.script();
    let change = RulesChange::preview(&script).await?;
    let before = probe::probe_all(&desired, extra_probes).await;
    let limit = confirm.unwrap_or(ROLLBACK_AFTER);
    RulesStore::open(&paths.state).await?.begin(&script, limit).await?;
    let lost = probe::lost_targets(&before, &probe::probe_all(&desired, extra_probes).await);
    if !lost.is_empty() {
        RulesStore::open(&paths.state).await?.revert(None).await?;
        let lost = lost.join("; ");
        return Err(CliError::Refused(format!(
            "the rules were rolled back because they made these unreachable from this host: {lost}\n  hint: exclude them with `except` or `except_ports` in intercept.toml"
        )));
    }
    if confirm.is_none() && !confirm_pending(paths).await? {
        let text = "the rules were rolled back because applying them took too long";
        return Err(CliError::Refused(text.to_owned()));
    }
    change.show(context, "changed")?;
    desired.egress_gaps().iter().for_each(|gap| note(gap));
    if !desired.table.users.is_empty() || !desired.table.units.is_empty() {
        let risk = transparency::risk(&agent_socket_path()).await;
        risk.iter()
            .for_each(|risk| note(&format!("warning: {}\n  hint: {}", risk, transparency::FIX)));
    }
    if confirm.is_some() {
        note(&format!(
            "the rules will be rolled back in {limit:?} unless you run: mesh agent intercept confirm"
        ));
    }
    Ok(())
}

async fn verify(context: &Context, paths: &Places) -> Result<(), CliError> {
    let confirmed = trial::confirmed(&paths.state)?;
    let change = RulesChange::preview(&confirmed.clone().unwrap_or_default()).await?;
    if !change.is_none() {
        change
            .show(context, "differs from the confirmed rules; `mesh agent net up` would change")?;
        return Err(CliError::No);
    }
    let desired = DesiredRules::read(paths).await?;
    let (state, text) = match confirmed {
        Some(_) => ("confirmed", "the active nftables rules match the confirmed rules"),
        None => ("none", "no rules were confirmed, and none are active"),
    };
    if confirmed.unwrap_or_else(Table::removal) != desired.table.script() {
        note("the configuration files have changed since: see mesh agent intercept plan");
    }
    print_state(context, state, text)
}

async fn explain(context: &Context, paths: &Places, args: ExplainArgs) -> Result<(), CliError> {
    let ExplainArgs { address, user, unit, socket } = args;
    let DesiredRules { table, upstream_addresses: dials, .. } = DesiredRules::read(paths).await?;
    let cgroup = unit.as_ref().map_or("/", |unit| unit.as_str());
    let mut verdicts: Vec<(String, Verdict)> = Vec::new();
    // Older agents lack this request.
    let is_listed = query_agent(&socket.socket, &AgentRequest::IsRedirected { address }).await;
    let is_transparent = is_listed.unwrap_or(false)
        && address.port() != SSH_PORT
        && !table.reach.except.iter().any(|net| net.contains(address.ip()))
        && !table.reach.except_ports.iter().any(|ports| ports.contains(address.port()));
    let mut add = |who: String, uid: u32, cgroup: &str| {
        let verdict = match is_transparent {
            true => Verdict { taken: true, why: "a transparent service".to_owned() },
            false => table.taken(Caller { uid, cgroup }, address),
        };
        verdicts.push((who, verdict));
    };
    match &user {
        Some(name) => add(format!("user {name}"), uid_of(name).await?, cgroup),
        // Use a uid that no rule matches.
        None if unit.is_some() => add(format!("unit {cgroup}"), u32::MAX, cgroup),
        None => {
            table.users.iter().for_each(|uid| add(format!("user {uid}"), *uid, "/"));
            table.units.iter().for_each(|of| add(format!("unit {of}"), u32::MAX, of.as_str()));
            add("all others".to_owned(), u32::MAX, "/");
        }
    }
    let services = match dials.get(&address) {
        Some(service) => Ok(BTreeSet::from([service.to_string()])),
        None => {
            let view: Result<ProxyView, CliError> =
                query_agent(&socket.socket, &AgentRequest::Proxy).await;
            // The view lacks further ports, and older agents lack this request.
            let further = query_agent(&socket.socket, &AgentRequest::ServiceAt { address }).await;
            let further: Option<String> = further.unwrap_or_default();
            view.map(|view| services_at(&view, address).into_iter().chain(further).collect())
                .map_err(|error| error.to_string())
        }
    };
    let explanation = AddressExplanation {
        address,
        verdicts,
        services,
        inbound: table.door(address.port()).cloned(),
    };
    context.output.show(&explanation.json(), || render::explained(&explanation))
}

/// Returns the services that have an instance or a virtual IP at `address`.
fn services_at(view: &ProxyView, address: SocketAddr) -> BTreeSet<String> {
    let at = |one: &&EndpointStatus| {
        (one.endpoint.address.ip(), one.endpoint.port) == (address.ip(), address.port())
    };
    let named =
        |one: &&NameStatus| address.ip() == one.address && one.ports.contains(&address.port());
    let instances = view.endpoints.iter().filter(at).map(|one| &one.service);
    let names = view.names.iter().filter(named).map(|one| &one.service);
    instances.chain(names).map(ToString::to_string).collect()
}

fn print_state(context: &Context, state: &str, text: &str) -> Result<(), CliError> {
    context.output.show(&serde_json::json!({ "state": state }), || text.to_owned())
}
