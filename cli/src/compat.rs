//! Public paths of items that are defined elsewhere in the crate.

/// The argument types of `mesh_cli::args`. Each is defined with the code that uses it.
pub(crate) mod args {
    pub use crate::agent_socket::SocketArgs;
    pub use crate::commands::access::{Access, AccessArgs};
    pub use crate::commands::adopt::args::AdoptArgs;
    pub use crate::commands::agent::{AgentCertificateArgs, AgentCommand, AgentReloadArgs};
    pub use crate::commands::apply::{ApplyArgs, ScopedApplyArgs};
    pub use crate::commands::audit::args::{AuditCommand, AuditListArgs, AuditVerifyArgs};
    pub use crate::commands::ca::args::{CaCommand, CaRotateArgs};
    pub use crate::commands::confirm::ConfirmArgs;
    pub use crate::commands::debug::args::DebugArgs;
    pub use crate::commands::delete::DeleteArgs;
    pub use crate::commands::denied::DeniedArgs;
    pub use crate::commands::dev::args::DevArgs;
    pub use crate::commands::diff::DiffArgs;
    pub use crate::commands::doctor::args::{DoctorArgs, Topic};
    pub use crate::commands::edges::EdgesArgs;
    pub use crate::commands::events::args::EventsArgs;
    pub use crate::commands::get::GetArgs;
    pub use crate::commands::init::InitArgs;
    pub use crate::commands::intercept::args::{ExplainArgs, InterceptArgs, InterceptCommand};
    pub use crate::commands::join::args::JoinArgs;
    pub use crate::commands::log::LogArgs;
    pub use crate::commands::login::LoginArgs;
    pub use crate::commands::net::args::{NetArgs, NetCommand, NetPart};
    pub use crate::commands::node::args::{
        NodeCommand, NodeDrainArgs, NodePolicyArgs, NodePruneArgs,
    };
    pub use crate::commands::proxy::args::{ProxyArgs, ProxyCommand, ProxyHost};
    pub use crate::commands::revoke::RevokeArgs;
    pub use crate::commands::rollback::RollbackArgs;
    pub use crate::commands::server::args::{
        ServerAddArgs, ServerCommand, ServerJoinArgs, ServerRecoverArgs, ServerSettings,
        ServerTransferArgs,
    };
    pub use crate::commands::service::args::{
        Check, DrainArgs, MaintenanceArgs, ServiceAddArgs, ServiceAdoptArgs, ServiceCommand,
        Switch, WordArgs,
    };
    pub use crate::commands::slow::args::SlowArgs;
    pub use crate::commands::snapshot::args::SnapshotCommand;
    pub use crate::commands::stat::StatArgs;
    pub use crate::commands::status::args::StatusArgs;
    pub use crate::commands::tap::args::TapArgs;
    pub use crate::commands::token::args::{
        RoleName, TokenCommand, TokenCreateArgs, TokenRenewArgs, TokenRescueArgs,
    };
    pub use crate::commands::top::args::TopArgs;
    pub use crate::commands::wait::WaitArgs;
    pub use crate::commands::why::args::WhyArgs;
    pub use crate::context::args::GlobalArgs;
    pub use crate::interception::args::Places;
    pub use crate::output::Format;
}
