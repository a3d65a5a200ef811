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
        let answer = client.flows(args.since, args.service.as_ref(), false).await?.value;
        return context.output.show(&answer, String::new);
    }
    if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
        let text = "`mesh top` needs a terminal\n  hint: `mesh edges` prints the same data once";
        return Err(CliError::Usage(text.to_owned()));
    }
    event_loop(&client, args).await
}

/// The latest response from the servers.
struct LatestFlows {
    answer: FlowsResponse,
    /// The error from the last refresh, if it failed and the data is stale.
    error: Option<String>,
}

/// Runs the view until the user quits.
///
/// # Errors
/// Fails if no server responds to the first request, or if standard input is not a terminal.
async fn event_loop(client: &Client, args: TopArgs) -> Result<(), CliError> {
    let ask = async |pause: Duration| {
        sleep(pause).await;
        client.flows(args.since, args.service.as_ref(), false).await
    };
    let answer = ask(Duration::ZERO).await?.value;
    let mut ended = signal(SignalKind::terminate()).map_err(CliError::Output)?;
    let mut hung_up = signal(SignalKind::hangup()).map_err(CliError::Output)?;
    let mut terminal = Terminal::enter().map_err(CliError::Output)?;
    let mut events = terminal::events().map_err(CliError::Output)?;
    let has_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let every = args.every.max(REFRESH_MIN);
    let (mut model, mut seen) = (Model::default(), LatestFlows { answer, error: None });
    let mut asking = Box::pin(ask(every));
    loop {
        let rows = model.rows(&seen.answer);
        model.clamp_selection(rows.len());
        let (window, error) = (&seen.answer.window, seen.error.as_deref());
        let screen = Screen { model: &model, rows: &rows, window, error, has_colors };
        terminal.draw(|frame| screen.draw(frame)).map_err(CliError::Output)?;
        // All branches are cancel safe, or pinned.
        tokio::select! {
            event = events.recv() => match event {
                Some(Event::Key(key)) if model.press(key, &rows) == Next::Quit => return Ok(()),
                Some(_) => {}
                None => return Ok(()),
            },
            answer = &mut asking => {
                asking = Box::pin(ask(every));
                match answer {
                    Ok(answer) if !model.is_held => {
                        seen = LatestFlows { answer: answer.value, error: None };
                    }
                    Ok(_) => {}
                    Err(why) => seen.error = Some(error_summary(&why)),
                }
            }
            _ = ended.recv() => return Ok(()),
            _ = hung_up.recv() => return Ok(()),
        }
    }
}

fn error_summary(why: &ClientError) -> String {
    mesh_net::telemetry::Chain(why).to_string()
}
