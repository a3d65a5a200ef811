//! `mesh ui`: serves the dashboard on loopback.

mod backend;
mod stdin;
#[cfg(test)]
mod tests;

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use backend::RemoteApi;
use clap::Args;
use clap::builder::FalseyValueParser;
use mesh_net::client::Client;
use meshd::dashboard::LocalDashboard;
use tokio::net::TcpListener;

use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

const DEFAULT_PORT: u16 = 7310;

/// The flags of `mesh ui`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Prints a link that signs one browser in with your credentials. The link works once, within 10 \
minutes. Press Enter for another. Sessions end after 12 hours, or when this command exits.

Examples:
  mesh ui
  mesh ui --read-only --listen 127.0.0.1:8080")]
#[non_exhaustive]
pub struct UiArgs {
    /// Loopback address to listen on [default: 127.0.0.1:7310, or a free port if that is in use]
    #[arg(long, env = "MESH_UI_LISTEN", value_name = "ADDRESS", value_parser = parse_loopback)]
    pub listen: Option<SocketAddr>,
    /// Reject all changes and taps, whatever your role
    #[arg(long, env = "MESH_UI_READ_ONLY", value_parser = FalseyValueParser::new())]
    pub read_only: bool,
}

/// Serves the dashboard until the process is interrupted.
pub(crate) async fn run(context: &Context, args: UiArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let identity = match client.whoami().await {
        Err(error) if error.has_code("no_route") => {
            let text = "the server is too old for the dashboard\n  hint: upgrade meshd first";
            return Err(CliError::Refused(text.to_owned()));
        }
        result => result?,
    };
    // Other commands do this when they finish, which this one never does.
    context.learn_servers().await;
    let dashboard = start(client, args.listen, args.read_only).await?;
    let mode = if args.read_only { ", read-only" } else { "" };
    note(&format!("Serving the dashboard as {}{mode}. Open this one-time link:", identity.name));
    let print_link = || -> Result<(), CliError> {
        let link = new_link(&dashboard)?;
        let json = serde_json::json!({ "url": dashboard.url(), "link": link });
        context.output.line(&json, || Some(link))
    };
    print_link()?;
    note("Press Enter for another link, or Ctrl-C to stop.");
    let mut lines = stdin::watch_lines();
    while lines.recv().await.is_some() {
        print_link()?;
    }
    std::future::pending().await
}

/// Serves the dashboard with the credentials of `client`, until the result is dropped. Without
/// `listen`, it uses the default port or else a free one.
pub(crate) async fn start(
    client: Client, listen: Option<SocketAddr>, read_only: bool,
) -> Result<LocalDashboard, CliError> {
    let address = listen.unwrap_or(SocketAddr::from((Ipv4Addr::LOCALHOST, DEFAULT_PORT)));
    let listener = match TcpListener::bind(address).await {
        Err(error) if listen.is_none() && error.kind() == io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await
        }
        result => result,
    };
    let backend = Box::new(RemoteApi(client));
    listener.and_then(|listener| LocalDashboard::start(listener, backend, read_only)).map_err(
        |error| CliError::Refused(format!("cannot serve the dashboard on {address}: {error}")),
    )
}

/// Returns a new one-time link to `dashboard`.
pub(crate) fn new_link(dashboard: &LocalDashboard) -> Result<String, CliError> {
    dashboard.new_link().map_err(|error| CliError::Refused(error.to_string()))
}

/// Prints a new link for each line on standard input.
pub(crate) async fn print_links_on_enter(dashboard: &LocalDashboard) -> Infallible {
    let mut lines = stdin::watch_lines();
    while lines.recv().await.is_some() {
        if let Err(error) = new_link(dashboard).and_then(|link| crate::output::line(&link)) {
            note(&format!("cannot print a link: {error}"));
        }
    }
    std::future::pending().await
}

fn parse_loopback(text: &str) -> Result<SocketAddr, String> {
    let address = text.parse::<SocketAddr>().ok().filter(|address| address.ip().is_loopback());
    address.ok_or_else(|| {
        "expected a loopback address and port such as 127.0.0.1:7310; to reach the dashboard from another host, use an SSH tunnel or [ui] in meshd.toml".to_owned()
    })
}
