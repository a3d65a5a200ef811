//! Runs `mesh top`.

use std::io::IsTerminal;
use std::time::Duration;

use mesh_core::api::FlowsAnswer;
use mesh_net::client::{Client, ClientError};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use super::args::TopArgs;
use super::model::{Model, Next};
use super::render;
use super::terminal::Terminal;
use crate::context::Context;
use crate::error::CliError;
use crate::output::Format;

/// How often `mesh top` asks at most.
const EVERY_LEAST: Duration = Duration::from_millis(500);

pub(crate) async fn run(context: &Context, args: TopArgs) -> Result<(), CliError> {
    let client = context.client()?;
    if context.output.format() == Format::Json {
        let answer = client.flows(args.since, args.service.as_ref(), false).await?.value;
        return context.output.show(&answer, String::new);
    }
    if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
        let text = "this is no terminal\n  hint: `mesh edges` prints the same once";
        return Err(CliError::Usage(text.to_owned()));
    }
    event_loop(&client, args).await
}

/// What the servers said last.
struct Seen {
    answer: FlowsAnswer,
    /// Why that is old, if it is.
    error: Option<String>,
}

/// Draws until a key ends it.
///
/// # Errors
/// [`CliError`] if no server answers at the beginning, or this is no terminal.
async fn event_loop(client: &Client, args: TopArgs) -> Result<(), CliError> {
    let ask = async |pause: Duration| {
        sleep(pause).await;
        client.flows(args.since, args.service.as_ref(), false).await
    };
    let answer = ask(Duration::ZERO).await?.value;
    let terminal = Terminal::enter().map_err(CliError::Output)?;
    let mut keys = terminal.keys().map_err(CliError::Output)?;
    let mut ended = signal(SignalKind::terminate()).map_err(CliError::Output)?;
    let mut hung_up = signal(SignalKind::hangup()).map_err(CliError::Output)?;
    let mut resized = signal(SignalKind::window_change()).map_err(CliError::Output)?;
    let every = args.every.max(EVERY_LEAST);
    let (mut model, mut seen) = (Model::default(), Seen { answer, error: None });
    let mut asking = Box::pin(ask(every));
    loop {
        let rows = model.rows(&seen.answer);
        model.keep_within(rows.len());
        let lines = render::draw(&model, &rows, &seen.answer.window, terminal.size());
        let lines = render::with_error(lines, seen.error.as_deref());
        terminal.draw(&lines).map_err(CliError::Output)?;
        // All branches are cancel safe, or pinned.
        tokio::select! {
            key = keys.recv() => match key.map(|key| model.press(key, &rows)) {
                Some(Next::Draw) => {}
                Some(Next::Quit) | None => return Ok(()),
            },
            answer = &mut asking => {
                asking = Box::pin(ask(every));
                match answer {
                    Ok(answer) if !model.is_held => {
                        seen = Seen { answer: answer.value, error: None };
                    }
                    Ok(_) => {}
                    Err(why) => seen.error = Some(short(&why)),
                }
            }
            _ = ended.recv() => return Ok(()),
            _ = hung_up.recv() => return Ok(()),
            _ = resized.recv() => {}
        }
    }
}

fn short(why: &ClientError) -> String {
    mesh_net::telemetry::Chain(why).to_string()
}
