//! Runs `mesh top`.

use std::io::IsTerminal;
use std::time::Duration;

use mesh_core::api::FlowsResponse;
use mesh_net::client::{Client, ClientError};
use ratatui::crossterm::event::Event;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::args::TopArgs;
use super::model::{Model, Next};
use super::render::Screen;
use super::terminal::{self, Terminal};
use crate::context::Context;
use crate::error::CliError;
use crate::output::Format;

/// The minimum refresh interval of `mesh top`.
const REFRESH_MIN: Duration = Duration::from_millis(500);

pub(crate) async fn run(context: &Context, args: TopArgs) -> Result<(), CliError> {
    let client = context.client()?;
    if context.output.format() == Format::Json {
        let response = client.flows(args.since, args.service.as_ref(), false).await?.value;
        return context.output.show(&response, String::new);
    }
    if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
        let text = "`mesh top` needs a terminal\n  hint: `mesh edges` prints the same data once";
        return Err(CliError::Usage(text.to_owned()));
    }
    event_loop(&client, args).await
}

/// The latest response from the servers.
struct LatestFlows {
    response: FlowsResponse,
    /// The error from the last refresh, if it failed and the data is stale.
    error: Option<String>,
}

/// Runs the view until the user quits.
///
/// # Errors
/// Fails if no server responds to the first request, or if standard input is not a terminal.
async fn event_loop(client: &Client, args: TopArgs) -> Result<(), CliError> {
    let fetch = async |pause: Duration| {
        sleep(pause).await;
        client.flows(args.since, args.service.as_ref(), false).await
    };
    let response = fetch(Duration::ZERO).await?.value;
    let mut sigterm = signal(SignalKind::terminate()).map_err(CliError::Output)?;
    let mut sighup = signal(SignalKind::hangup()).map_err(CliError::Output)?;
    let mut terminal = Terminal::enter().map_err(CliError::Output)?;
    let mut events = terminal::events().map_err(CliError::Output)?;
    let has_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let interval = args.every.max(REFRESH_MIN);
    let (mut model, mut latest) = (Model::default(), LatestFlows { response, error: None });
    let mut refresh = Box::pin(fetch(interval));
    loop {
        let rows = model.rows(&latest.response);
        model.clamp_selection(rows.len());
        let (window, error) = (&latest.response.window, latest.error.as_deref());
        let screen = Screen { model: &model, rows: &rows, window, error, has_colors };
        terminal.draw(|frame| screen.draw(frame)).map_err(CliError::Output)?;
        // All branches are cancel safe, or pinned.
        tokio::select! {
            event = events.recv() => match event {
                Some(Event::Key(key)) if model.press(key, &rows) == Next::Quit => return Ok(()),
                Some(_) => {}
                None => return Ok(()),
            },
            response = &mut refresh => {
                refresh = Box::pin(fetch(interval));
                match response {
                    Ok(response) if !model.is_paused => {
                        latest = LatestFlows { response: response.value, error: None };
                    }
                    Ok(_) => {}
                    Err(cause) => latest.error = Some(error_summary(&cause)),
                }
            }
            _ = sigterm.recv() => return Ok(()),
            _ = sighup.recv() => return Ok(()),
        }
    }
}

fn error_summary(error: &ClientError) -> String {
    mesh_net::telemetry::Chain(error).to_string()
}
