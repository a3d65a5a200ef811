//! The `mesh-agent` binary: loads the configuration and runs the agent.

use std::process::ExitCode;
use std::sync::Arc;

use mesh_agent::args::{self, ArgsError};
use mesh_agent::config::{Config, ExtendedConfig};
use mesh_agent::hot_restart::{Handover, Predecessor, Role};
use mesh_agent::{Deps, RunError, hot_restart};
use mesh_net::listeners::Listeners;
use mesh_net::telemetry::{self, Chain};
use prometheus_client::registry::Registry;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

fn main() -> ExitCode {
    if let Some(code) = mesh_agent::containers::main(&Vec::from_iter(std::env::args_os())) {
        return code;
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == "units") {
        return mesh_agent::starter::main(&std::env::args_os().skip(2).collect::<Vec<_>>());
    }
    let is_command = |words: &[&str]| std::env::args_os().skip(1).eq(words.iter().copied());
    let is_firewall = |verb| is_command(&["firewall", verb]);
    if is_command(&["firewall"]) || is_firewall("forget") || is_firewall("observe-boot") {
        return mesh_agent::firewall::main();
    }
    let (listeners, predecessor) = match hot_restart::role() {
        Role::Launcher => return hot_restart::spawn_successor(),
        Role::Agent => (Listeners::of_service(), None),
        Role::Successor => match Predecessor::on_stdin() {
            Ok(predecessor) => (Listeners::of_successor(), Some(predecessor)),
            Err(error) => {
                eprintln!(
                    "mesh-agent: hot restart failed: cannot connect to the previous process: {error}"
                );
                return ExitCode::FAILURE;
            }
        },
    };
    let launch = hot_restart::launch();
    let refuse = |error: &(dyn std::error::Error + 'static)| {
        eprintln!("mesh-agent: {}", Chain(error));
        if let Some(predecessor) = &predecessor {
            predecessor.refuse(error);
        }
        ExitCode::from(EXIT_CONFIG)
    };
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let (config, extended) = match args::read_extended(std::env::args_os(), &host) {
        Ok(settings) => settings,
        Err(ArgsError::Usage(usage)) => usage.exit(),
        Err(error) => return refuse(&error),
    };
    if let Err(error) = telemetry::init_at(config.log_format, &config.log) {
        return refuse(&error);
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            report_fatal(&format!("cannot start the runtime: {error}"));
            return ExitCode::FAILURE;
        }
    };
    let handover = Handover { listeners, launch, asked: Arc::default() };
    match runtime.block_on(serve(config, extended, handover, predecessor)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report_fatal(&Chain(&error).to_string());
            match error {
                RunError::Enrol(error) if error.wants_token() => ExitCode::from(EXIT_CONFIG),
                _ => ExitCode::FAILURE,
            }
        }
    }
}

/// Logs why the agent exits, or prints it if the log filter would hide it.
fn report_fatal(message: &str) {
    if tracing::enabled!(tracing::Level::ERROR) {
        tracing::error!("{message}");
    } else {
        eprintln!("mesh-agent: {message}");
    }
}

/// Runs the agent until SIGTERM or SIGINT. SIGHUP triggers a hot restart.
///
/// During shutdown, a further SIGINT exits immediately. A further SIGTERM does not, because systemd
/// sends two to a process that is still draining when the main process has exited.
async fn serve(
    config: Config, extended: ExtendedConfig, handover: Handover, predecessor: Option<Predecessor>,
) -> Result<(), RunError> {
    let shutdown = CancellationToken::new();
    let reload_requested = Arc::clone(&handover.asked);
    let deps = Deps {
        clock: Arc::new(mesh_net::clock::now),
        registry: Registry::default(),
        shutdown: shutdown.clone(),
        handover,
        predecessor,
    };
    let agent = mesh_agent::run_extended(config, extended, deps);
    tokio::pin!(agent);
    let reloads = forward_reload_signals(&reload_requested);
    tokio::pin!(reloads);
    // Both selects are cancel safe: the first two futures are pinned and resume where they were.
    tokio::select! {
        result = &mut agent => return result,
        never = &mut reloads => match never {},
        () = wait_for_stop_signal() => tracing::info!("stopping"),
    }
    shutdown.cancel();
    tokio::select! {
        result = &mut agent => return result,
        never = &mut reloads => match never {},
        () = wait_for_signal(SignalKind::interrupt()) => tracing::info!("stopping immediately"),
    }
    Ok(())
}

async fn wait_for_stop_signal() {
    tokio::select! {
        () = wait_for_signal(SignalKind::terminate()) => {}
        () = wait_for_signal(SignalKind::interrupt()) => {}
    }
}

async fn forward_reload_signals(reload_requested: &Notify) -> std::convert::Infallible {
    loop {
        wait_for_signal(SignalKind::hangup()).await;
        reload_requested.notify_one();
    }
}

async fn wait_for_signal(kind: SignalKind) {
    match signal(kind) {
        Ok(mut signal) => drop(signal.recv().await),
        Err(error) => {
            tracing::error!("cannot listen for signals: {error}");
            std::future::pending::<()>().await;
        }
    }
}

/// EX_CONFIG from sysexits(3). It tells systemd not to restart the agent.
const EXIT_CONFIG: u8 = 78;
