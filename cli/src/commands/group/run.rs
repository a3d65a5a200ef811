//! Runs the commands that manage host groups.

use std::collections::BTreeMap;

use mesh_core::api::{GroupHostState, GroupInfo, GroupTokenRequest, UnblockHostRequest};
use mesh_core::api_routes::route;
use mesh_core::catalog::NodePolicy;
use mesh_core::group::{GroupSettings, JwtJoinRule};
use mesh_net::clock::now;

use super::args::{GroupCommand, GroupSetArgs, GroupTokenArgs};
use super::{join, render};
use crate::commands::output_file::OutputKind;
use crate::commands::print_committed;
use crate::commands::token::lasting::LastingArgs;
use crate::commands::token::run::{check_output_path, checked_ttl_seconds, print_created};
use crate::context::Context;
use crate::error::{CliError, count};
use crate::output::note;
use crate::util::input::read_text;
use crate::util::prompt::{confirm, confirm_impact};
use crate::util::time::{relative, whole_seconds};

const DEFAULT_MAX_NODES: u32 = 1000;
const DEFAULT_FORGET_SECONDS: u64 = 300;

/// `mesh node group`.
pub(crate) async fn run(context: &Context, command: GroupCommand) -> Result<(), CliError> {
    match command {
        GroupCommand::List => {
            let groups = context.client()?.groups().await?;
            context.output.show(&groups, || render::list(&groups))
        }
        GroupCommand::Show { group } => {
            let group = context.client()?.group(&group).await?;
            context.output.show(&group, || render::details(&group, now()))
        }
        GroupCommand::Set(args) => set(context, *args).await,
        GroupCommand::Token(args) => create_token(context, args).await,
        GroupCommand::Join(args) => join::run(context, *args).await,
        GroupCommand::Unblock { group, node } => {
            let (message, client) = (format!("{node} may join {group} again"), context.client()?);
            let response = client.unblock_host(&group, &UnblockHostRequest { node }).await?;
            print_committed(context, response, &message)
        }
        GroupCommand::Delete { group, yes } => {
            let client = context.client()?;
            let hosts = members(&client.group(&group).await?);
            if hosts > 0 && !yes {
                let text = format!("This removes and revokes {}.", count(hosts, "host"));
                confirm(&text, "cancelled; nothing was changed")?;
            }
            let response = client.delete_group(&group).await?;
            print_committed(context, response, &format!("group {group} is deleted"))
        }
    }
}

async fn set(context: &Context, args: GroupSetArgs) -> Result<(), CliError> {
    let (client, name, jwt) = (context.client()?, &args.group, jwt_rule(&args)?);
    let current = match client.group(name).await {
        Err(error) if error.has_code("not_found") => None,
        result => Some(result?),
    };
    let mut settings = match &current {
        Some(group) => group.settings.clone(),
        None if args.service.is_empty() => {
            return Err(CliError::Usage(format!(
                "group {name} does not exist\n  hint: to create it, name the services of its hosts with --service"
            )));
        }
        None => GroupSettings {
            policy: NodePolicy::default(),
            max_nodes: DEFAULT_MAX_NODES,
            forget_after_seconds: DEFAULT_FORGET_SECONDS,
            jwt: None,
        },
    };
    if !args.service.is_empty() {
        let hosts = current.as_ref().map_or(0, members);
        let lost =
            settings.policy.services.iter().filter(|old| hosts > 0 && !args.service.contains(old));
        let warn = |old| format!("this takes {old} off the list of {}", count(hosts, "host"));
        confirm_impact(&lost.map(warn).collect::<Vec<_>>(), args.yes)?;
        settings.policy.services = args.service;
    }
    settings.max_nodes = args.max_nodes.unwrap_or(settings.max_nodes);
    if let Some(after) = args.forget_after {
        settings.forget_after_seconds = whole_seconds("forget-after", after);
    }
    if jwt.is_some() || args.no_jwt {
        settings.jwt = jwt;
    }
    let response = client.set_group(name, &settings).await?;
    let verb = if current.is_some() { "updated" } else { "created" };
    print_committed(context, response, &format!("group {name} is {verb}"))
}

fn members(group: &GroupInfo) -> usize {
    group.hosts.iter().filter(|host| host.state != GroupHostState::Blocked).count()
}

fn jwt_rule(args: &GroupSetArgs) -> Result<Option<JwtJoinRule>, CliError> {
    let Some((issuer, audience)) = args.issuer.clone().zip(args.audience.clone()) else {
        return Ok(None);
    };
    let mut claims = BTreeMap::new();
    for claim in &args.claim {
        let Some((name, value)) = claim.split_once('=') else {
            return Err(CliError::Usage(format!("--claim is {claim:?}, expected NAME=VALUE")));
        };
        if claims.insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(CliError::Usage(format!("--claim names {name:?} twice, expected once")));
        }
    }
    let id_claim = args.id_claim.clone().unwrap_or_else(|| "sub".to_owned());
    let jwks = args.jwks_file.as_deref().map(read_text).transpose()?;
    Ok(Some(JwtJoinRule {
        issuer,
        audience,
        claims,
        id_claim,
        jwks_url: args.jwks_url.clone(),
        jwks,
    }))
}

async fn create_token(context: &Context, args: GroupTokenArgs) -> Result<(), CliError> {
    let GroupTokenArgs { group, uses, ttl, scaler, out } = args;
    let request = GroupTokenRequest { ttl_seconds: checked_ttl_seconds("ttl", ttl)?, uses, scaler };
    if let Some(path) = &out {
        check_output_path(path)?;
        OutputKind::TOKEN.check(context, path)?;
    }
    let requested_at = now();
    let client = context.client()?;
    let call = client.route::<route::CreateGroupToken>().name(group.as_str());
    let response = call.query(LastingArgs::of(context)?.query()).send(&request).await?.value;
    let what = match (scaler, uses) {
        (true, _) => format!("scaler of group {group}"),
        (false, Some(uses)) => format!("joins group {group}, {}", count(uses as usize, "use")),
        (false, None) => format!("joins group {group}, any number of uses"),
    };
    let expires = relative(response.expires_at, requested_at);
    note(&format!("token {}: {what}; expires {expires}", response.id));
    print_created(context, &response, out.as_deref())
}
