//! `mesh gateway site` and `mesh gateway site list`.

use clap::Args;
use clap::Subcommand;
use mesh_core::api::SiteStatus;
use mesh_core::api_routes::route;
use mesh_core::name::SiteName;
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;

use super::print_committed;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{comma_list, sanitize, table};
use crate::util::time::relative;

/// The subcommands of `mesh gateway site`.
#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  mesh gateway site list
  mesh gateway site renew shop")]
#[non_exhaustive]
pub enum SiteCommand {
    /// List sites with their gateways, certificates and problems
    #[command(visible_alias = "ls")]
    #[command(after_help = "\
Examples:
  mesh gateway site list")]
    List,
    /// Order a new ACME certificate now
    #[command(after_help = "\
Certificates renew automatically. Use this to replace a key, or to retry a failed order at once. \
Each order counts against the CA's rate limits.

Examples:
  mesh gateway site renew shop")]
    #[non_exhaustive]
    Renew {
        /// Name of the site
        site: SiteName,
    },
}

/// Replace a site's login keys, which ends all of its sessions
#[derive(Args)]
#[command(after_help = "\
Use this after a gateway host was compromised. No rollback or restore brings back the old keys.

Examples:
  mesh gateway site rotate-keys shop")]
pub(crate) struct RotateKeysArgs {
    /// Name of a site that has a login
    site: SiteName,
}

/// `mesh gateway site rotate-keys`.
pub(crate) async fn rotate_keys(context: &Context) -> Result<(), CliError> {
    let Some(RotateKeysArgs { site }) = context.added_args()? else { return Ok(()) };
    let client = context.client()?;
    let response = client.route::<route::RotateLoginKeys>().name(site.as_str()).send(&()).await?;
    print_committed(
        context,
        response.value,
        &format!(
            "replaced the login keys of {site}; its users must log in again, once this is also done in each peer whose users this mesh trusts"
        ),
    )
}

/// `mesh gateway site`.
pub(crate) async fn run(context: &Context, command: SiteCommand) -> Result<(), CliError> {
    let client = context.client()?;
    match command {
        SiteCommand::List => {
            let sites = client.sites().await?;
            context.output.show(&sites, || render(&sites, now()))
        }
        SiteCommand::Renew { site } => {
            let message = format!(
                "requested a new certificate for {site}; `mesh gateway site list` shows the result"
            );
            print_committed(context, client.renew_site(&site).await?, &message)
        }
    }
}

fn render(sites: &[SiteStatus], now: UnixMillis) -> String {
    if sites.is_empty() {
        return "no sites; a [site.NAME] table in the policy publishes one".to_owned();
    }
    let headers = ["SITE", "HOSTS", "GATEWAY", "NODES", "TO", "TLS", "ISSUER", "EXPIRES"];
    let table = table(&headers, sites.iter().map(|site| row(site, now)));
    let notes: Vec<String> = sites.iter().flat_map(|site| notes(site, now)).collect();
    if notes.is_empty() { table } else { format!("{table}\n\n{}", notes.join("\n")) }
}

fn row(site: &SiteStatus, now: UnixMillis) -> Vec<String> {
    let certificate = site.certificate.as_ref();
    let tls = match (site.mode.as_str(), &site.certificate_source) {
        (mode, Some(source)) => format!("{mode} {source}"),
        ("plaintext" | "tcp", None) => "none".to_owned(),
        (mode, None) => mode.to_owned(),
    };
    vec![
        site.name.to_string(),
        site.port.map_or_else(|| comma_list(&site.hosts), |port| format!("TCP port {port}")),
        site.gateway.to_string(),
        comma_list(&site.gateway_nodes),
        comma_list(&site.destinations),
        tls,
        comma_list(certificate.map(|certificate| &certificate.issuer)),
        comma_list(certificate.map(|certificate| relative(certificate.not_after, now))),
    ]
}

fn notes(site: &SiteStatus, now: UnixMillis) -> Vec<String> {
    let mut lines = Vec::new();
    for problem in &site.problems {
        lines.push(format!("problem: {}", sanitize(&problem.message)));
        lines.push(format!("  fix: {}", sanitize(&problem.fix)));
    }
    if let Some(at) = site.retry_at.filter(|at| *at > now) {
        lines.push(format!("note: site {} retries its order {}", site.name, relative(at, now)));
    }
    lines.extend(site.warnings.iter().map(|warning| format!("warning: {}", sanitize(warning))));
    lines
}
