//! Maps commands that use no newer flag to their released variants, which library users match on.

use super::{Command, NodeCommand, ServerCommand, ServiceCommand};

/// Returns the released variant that is equivalent to `command`, or else `command` itself.
pub(super) fn to_released(command: Command) -> Command {
    match command {
        Command::Node(NodeCommand::SetPolicy { args, yes: false }) => {
            Command::Node(NodeCommand::Policy(args))
        }
        Command::Node(NodeCommand::DrainNode { args, wait: false, yes: false, .. }) => {
            Command::Node(NodeCommand::Drain(args))
        }
        Command::Node(NodeCommand::RemoveNode { node, yes: false }) => {
            Command::Node(NodeCommand::Remove { node })
        }
        Command::Server(ServerCommand::RemoveServer { server, yes: false }) => {
            Command::Server(ServerCommand::Remove { server })
        }
        Command::Service(ServiceCommand::DrainInstance { args, yes: false }) => {
            Command::Service(ServiceCommand::Drain(args))
        }
        Command::Service(ServiceCommand::RemoveInstance { name, socket, yes: false }) => {
            Command::Service(ServiceCommand::Remove { name, socket })
        }
        Command::Service(ServiceCommand::SetMaintenance { args, yes: false }) => {
            Command::Service(ServiceCommand::Maintenance(args))
        }
        Command::StatBy { args, by: None } => Command::Stat(args),
        Command::JoinMesh { args, yes: false } => Command::Join(args),
        Command::RollbackPolicy { args, yes: false } => Command::Rollback(args),
        Command::DevMesh { args, demo: false } => Command::Dev(args),
        Command::WhyRequest(args) => {
            args.to_released().map_or(Command::WhyRequest(args), Command::Why)
        }
        Command::LintFiles { paths, github: false } => Command::Lint { paths },
        Command::DiffTarget(args) => {
            args.to_versions().map_or(Command::DiffTarget(args), Command::Diff)
        }
        other => other,
    }
}
