//! The flags and commands that were added after release 0.1.1.
//!
//! The public types of the command tree are exhaustive, so they cannot grow. The binary parses that
//! tree together with [`ADDITIONS`], whose types are private.

use clap::{ArgMatches, Args, Command, CommandFactory};
use futures_util::future::LocalBoxFuture;

use super::{Cli, spellings};
use crate::commands::adopt::args::DiscoverArgs;
use crate::commands::auth::{self, AuthArgs};
use crate::commands::ca;
use crate::commands::ca::args::{RenewArgs, RotateFlags};
use crate::commands::containers::{self, ContainersArgs};
use crate::commands::join::args::OptInArgs;
use crate::commands::jwt::{self, BundleArgs, ExportArgs};
use crate::commands::kek::{self, KekArgs};
use crate::commands::kv::{self, KvArgs};
use crate::commands::leave::LeaveForceArgs;
use crate::commands::login::sso::SsoArgs;
use crate::commands::net::args::WatchArgs;
use crate::commands::net::outlast::{OutlastArgs, outlast};
use crate::commands::net::watch;
use crate::commands::nginx;
use crate::commands::node::release;
use crate::commands::output_file::ForceArgs;
use crate::commands::peer::{self, PeerArgs};
use crate::commands::plan::FindingArgs;
use crate::commands::rollout::start::{StartArgs, UndoArgs, start, undo};
use crate::commands::rollout::{CapacityArgs, HistoryArgs, history};
use crate::commands::scale::restart::{self, RestartArgs};
use crate::commands::service::args::{AddedAdoptArgs, LastInstanceArgs};
use crate::commands::site::{RotateKeysArgs, rotate_keys};
use crate::commands::status::args::OutageArgs;
use crate::commands::token::lasting::LastingArgs;
use crate::commands::usage::{self, PurgeArgs};
use crate::context::Context;
use crate::error::CliError;

/// At most one entry for each command.
pub(crate) const ADDITIONS: &[Addition] = &[
    Addition { path: &["join"], args: OptInArgs::augment_args, run: None },
    Addition { path: &["leave"], args: LeaveForceArgs::augment_args, run: None },
    Addition { path: &["service", "drain"], args: LastInstanceArgs::augment_args, run: None },
    Addition { path: &["service", "adopt"], args: AddedAdoptArgs::add, run: None },
    Addition {
        path: &["service", "purge-usage"],
        args: PurgeArgs::augment_args,
        run: Some(|context| Box::pin(usage::purge(context))),
    },
    Addition {
        path: &["adopt"],
        args: |command| ForceArgs::add(DiscoverArgs::augment_args(command), "MESH_ADOPT_FORCE"),
        run: None,
    },
    Addition {
        path: &["snapshot", "save"],
        args: |command| ForceArgs::add(command, "MESH_SNAPSHOT_SAVE_FORCE"),
        run: None,
    },
    Addition {
        path: &["token", "create"],
        args: |command| {
            ForceArgs::add(
                LastingArgs::add(command, "MESH_TOKEN_CREATE_LASTING"),
                "MESH_TOKEN_CREATE_FORCE",
            )
        },
        run: None,
    },
    Addition {
        path: &["token", "renew"],
        args: |command| {
            ForceArgs::add(
                LastingArgs::add(command, "MESH_TOKEN_RENEW_LASTING"),
                "MESH_TOKEN_RENEW_FORCE",
            )
        },
        run: None,
    },
    Addition {
        path: &["token", "rescue"],
        args: |command| ForceArgs::add(command, "MESH_TOKEN_RESCUE_FORCE"),
        run: None,
    },
    Addition {
        path: &["server", "add"],
        args: |command| {
            ForceArgs::add(
                LastingArgs::add(command, "MESH_SERVER_ADD_LASTING"),
                "MESH_SERVER_ADD_FORCE",
            )
        },
        run: None,
    },
    Addition {
        path: &["group", "token"],
        args: |command| {
            ForceArgs::add(
                LastingArgs::add(command, "MESH_GROUP_TOKEN_LASTING"),
                "MESH_GROUP_TOKEN_FORCE",
            )
        },
        run: None,
    },
    Addition {
        path: &["group", "join"],
        args: |command| ForceArgs::add(command, "MESH_GROUP_JOIN_FORCE"),
        run: None,
    },
    Addition {
        path: &["ca", "csr"],
        args: |command| ForceArgs::add(command, "MESH_CA_CSR_FORCE"),
        run: None,
    },
    Addition { path: &["status"], args: OutageArgs::augment_args, run: None },
    Addition { path: &["plan"], args: FindingArgs::augment_args, run: None },
    Addition { path: &["rollout", "abort"], args: CapacityArgs::for_abort, run: None },
    Addition { path: &["rollout", "promote"], args: CapacityArgs::for_promote, run: None },
    Addition {
        path: &["scale", "restart"],
        args: RestartArgs::augment_args,
        run: Some(|context| Box::pin(restart::run(context))),
    },
    Addition {
        path: &["login"],
        args: |command| ForceArgs::add(SsoArgs::augment_args(command), "MESH_LOGIN_FORCE"),
        run: None,
    },
    Addition {
        path: &["logout"],
        args: |command| ForceArgs::add(command, "MESH_LOGOUT_FORCE"),
        run: None,
    },
    Addition {
        path: &["agent", "certificate"],
        args: |command| ForceArgs::add(command, "MESH_AGENT_CERTIFICATE_FORCE"),
        run: None,
    },
    Addition {
        path: &["agent", "containers"],
        args: ContainersArgs::augment_args,
        run: Some(|context| Box::pin(containers::run(context))),
    },
    Addition { path: &["ca", "rotate"], args: RotateFlags::augment_args, run: None },
    Addition {
        path: &["ca", "renew"],
        args: RenewArgs::augment_args,
        run: Some(|context| Box::pin(ca::renew(context))),
    },
    Addition {
        path: &["ca", "bundle"],
        args: BundleArgs::augment_args,
        run: Some(|context| Box::pin(jwt::bundle(context))),
    },
    Addition {
        path: &["agent", "jwt"],
        args: |command| ExportArgs::augment_args(ForceArgs::add(command, "MESH_AGENT_JWT_FORCE")),
        run: Some(|context| Box::pin(jwt::export(context))),
    },
    Addition {
        path: &["auth"],
        args: AuthArgs::augment_args,
        run: Some(|context| Box::pin(auth::run(context))),
    },
    Addition {
        path: &["peer"],
        args: PeerArgs::augment_args,
        run: Some(|context| Box::pin(peer::run(context))),
    },
    Addition {
        path: &["kek"],
        args: KekArgs::augment_args,
        run: Some(|context| Box::pin(kek::run(context))),
    },
    Addition {
        path: &["kv"],
        args: KvArgs::augment_args,
        run: Some(|context| Box::pin(kv::run(context))),
    },
    Addition {
        path: &["node", "release"],
        args: release::ReleaseArgs::augment_args,
        run: Some(|context| Box::pin(release::run(context))),
    },
    Addition {
        path: &["net", "outlast"],
        args: OutlastArgs::augment_args,
        run: Some(|context| Box::pin(outlast(context))),
    },
    Addition {
        path: &["net", "watch"],
        args: WatchArgs::augment_args,
        run: Some(|context| Box::pin(watch(context))),
    },
    Addition {
        path: &["rollout", "start"],
        args: StartArgs::augment_args,
        run: Some(|context| Box::pin(start(context))),
    },
    Addition {
        path: &["rollout", "undo"],
        args: UndoArgs::augment_args,
        run: Some(|context| Box::pin(undo(context))),
    },
    Addition {
        path: &["rollout", "history"],
        args: HistoryArgs::augment_args,
        run: Some(|context| Box::pin(history(context))),
    },
    Addition {
        path: &["import", "nginx"],
        args: nginx::run::ImportNginxArgs::augment_args,
        run: Some(|context| Box::pin(async { nginx::run::run(context) })),
    },
    Addition {
        path: &["site", "rotate-keys"],
        args: RotateKeysArgs::augment_args,
        run: Some(|context| Box::pin(rotate_keys(context))),
    },
];

/// New flags of a released command, or a new command.
pub(crate) struct Addition {
    /// The words after `mesh` in the released tree, such as `["node", "drain"]`.
    pub(crate) path: &'static [&'static str],
    /// `Args::augment_args` of the type that the command reads with `Context::added_args`.
    pub(crate) args: fn(Command) -> Command,
    /// Runs a new command. `None` for a released one.
    pub(crate) run: Option<RunCommand>,
}

pub(crate) type RunCommand = fn(&Context) -> LocalBoxFuture<'_, Result<(), CliError>>;

/// Returns the released command tree with `additions` and the visible names of its flags.
pub(crate) fn command_tree(additions: &[Addition]) -> Command {
    let add = |root, addition: &Addition| addition.add_to(root, addition.path);
    spellings::rename_flags(additions.iter().fold(Cli::command(), add))
}

/// Returns the commands as help, completions, man pages and the reference show them.
pub(crate) fn visible_commands() -> Command {
    spellings::visible_tree(&command_tree(ADDITIONS))
}

impl Addition {
    /// Returns the arguments of this addition's command, if the command line selects it.
    pub(crate) fn matches<'a>(&self, root: &'a ArgMatches) -> Option<&'a ArgMatches> {
        self.path.iter().try_fold(root, |matches, name| matches.subcommand_matches(name))
    }

    fn add_to(&self, command: Command, path: &'static [&'static str]) -> Command {
        match path {
            [] => {
                // clap would replace the summary with the doc comment of the flags' type.
                let about = command.get_about().cloned().unwrap_or_default();
                (self.args)(command).about(about).long_about(None)
            }
            [name] if self.run.is_some() => command.subcommand((self.args)(Command::new(*name))),
            [name, rest @ ..] => command.mut_subcommands(|child| match child.get_name() == *name {
                true => self.add_to(child, rest),
                false => child,
            }),
        }
    }
}
