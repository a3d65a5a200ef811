//! One file a noun. Each function asks, then prints.

mod access;
mod adopt;
mod agent;
mod audit;
mod ca;
mod debug;
pub(crate) mod doctor;
mod events;
mod history;
mod host;
mod intercept;
mod login;
mod node;
mod policy;
mod proxy;
mod server;
mod service;
mod setup;
mod snapshot;
mod status;
mod tap;
mod token;
mod traffic;
mod why;

use crate::args::{Command, pages};
use crate::context::Context;
use crate::error::CliError;
use crate::output::line;

/// Carries out `command`.
///
/// # Errors
/// [`CliError`] if it could not be done, or its answer is no.
pub(crate) async fn run(context: &Context, command: Command) -> Result<(), CliError> {
    match command {
        Command::Init(args) => setup::init(context, *args).await,
        Command::Join(args) => host::join(context, args),
        Command::Server(command) => server::run(context, command).await,
        Command::Login(args) => login::login(context, args).await,
        Command::Logout => login::logout(context),
        Command::Logins => login::list(context).await,
        Command::Token(command) => token::run(context, command).await,
        Command::Tokens => token::list(context).await,
        Command::Service(command) => service::run(context, command).await,
        Command::Proxy(command) => proxy::run(context, command).await,
        Command::Agent(command) => agent::run(context, command).await,
        Command::Services => service::services(context).await,
        Command::Intercept(args) => intercept::run(context, args).await,
        Command::Net(args) => intercept::net(args).await,
        Command::Node(command) => node::run(context, command).await,
        Command::Nodes => node::list(context).await,
        Command::Members => node::members(context).await,
        Command::Revoke(args) => node::revoke(context, args).await,
        Command::Apply(args) => policy::apply(context, args).await,
        Command::Confirm(args) => history::confirm(context, args).await,
        Command::Log(args) => history::log(context, args).await,
        Command::Show { number } => history::show(context, number).await,
        Command::Diff(args) => history::diff(context, args.from, args.to).await,
        Command::Rollback(args) => history::rollback(context, args).await,
        Command::Lint { paths } => policy::lint(context, &paths),
        Command::Get(args) => policy::get(context, args).await,
        Command::Delete(args) => policy::delete(context, args).await,
        Command::Access(args) => access::run(context, args).await,
        Command::Why(args) => why::why(context, args).await,
        Command::Edges(args) => traffic::edges(context, args).await,
        Command::Stat(args) => traffic::stat(context, args).await,
        Command::Denied(args) => traffic::denied(context, args).await,
        Command::Top(args) => traffic::top(context, args).await,
        Command::Status(args) if args.adoption => status::adoption(context, args.since).await,
        Command::Status(args) => status::status(context, &args.agent.socket).await,
        Command::Wait(args) => status::wait(context, args).await,
        Command::Tap(args) => tap::run(context, args).await,
        Command::Slow(args) => traffic::slow(context, args).await,
        Command::Events(args) => events::run(context, args).await,
        Command::Debug(args) => debug::run(context, args).await,
        Command::Doctor(args) => doctor::doctor(context, args).await,
        Command::Adopt(args) => adopt::adopt(context, args).await,
        Command::Audit(command) => audit::run(context, command).await,
        Command::Ca(command) => ca::run(context, command).await,
        Command::Snapshot(command) => snapshot::run(context, command).await,
        Command::Dev(args) => crate::dev::run(args).await,
        Command::Completions { shell } => line(&pages::completions(shell)),
        Command::Man { dir } => pages::man(&dir),
        Command::Version => version(context),
    }
}

fn version(context: &Context) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    let value = serde_json::json!({ "version": version });
    context.output.show(&value, || format!("mesh {version}"))
}

/// Says that a write is in force.
fn written(
    context: &Context, written: mesh_core::api::Written, what: &str,
) -> Result<(), CliError> {
    context.output.show(&written, || format!("{what} (revision {})", written.revision))
}
