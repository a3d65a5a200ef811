//! Runs `mesh token`.

use std::path::Path;
use std::time::Duration;

use mesh_core::api::{CreateTokenRequest, CreateTokenResponse, TokenPurpose};
use mesh_core::api_routes::route;
use mesh_core::catalog::NodePolicy;
use mesh_core::limits::TOKEN_SECONDS_MAX;
use mesh_core::trust::Role;
use mesh_net::client::{Client, ClientError};
use mesh_net::clock::now;
use mesh_net::files::write_atomic;
use mesh_net::telemetry::Chain;
use mesh_net::token::Secret;

use super::args::{RoleName, TokenCommand, TokenCreateArgs, TokenRenewArgs};
use super::lasting::{LastingArgs, note_if_shortened};
use super::{render, rescue};
use crate::commands::output_file::{OutputKind, check_not_in_use};
use crate::commands::{login, logout, print_committed};
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::time::{relative, whole_seconds};

/// Runs `mesh token`.
pub(crate) async fn run(context: &Context, command: TokenCommand) -> Result<(), CliError> {
    match command {
        TokenCommand::Create(args) => create(context, args).await,
        TokenCommand::Renew(args) => renew(context, args).await,
        TokenCommand::Rescue(args) => rescue::run(context, *args).await,
        TokenCommand::List => list(context).await,
        TokenCommand::Delete { id } => {
            let client = context.client()?;
            // This comes first, because the token may be the caller's own.
            let tokens = client.route::<route::Tokens>().send_extended(&()).await?.value;
            let response = client.delete_token(&id).await?;
            render::descendants(&tokens, id.as_str(), now()).iter().for_each(|line| note(line));
            print_committed(context, response, &format!("token {id} is deleted"))
        }
    }
}

/// Lists the tokens.
pub(crate) async fn list(context: &Context) -> Result<(), CliError> {
    let client = context.client()?;
    let tokens =
        client.route::<route::Tokens>().options(context.read()).send_extended(&()).await?.value;
    let owned = match client.route::<route::OwnedCredentials>().send(&()).await {
        // An older server records no owners.
        Err(ClientError::Api { status: 404, .. }) => Vec::new(),
        response => response?.value,
    };
    context.output.show(&tokens, || render::tokens(&tokens, &owned, now()))
}

async fn request_token(
    context: &Context, client: &Client, request: &CreateTokenRequest,
) -> Result<CreateTokenResponse, CliError> {
    let call = client.route::<route::CreateToken>().query(LastingArgs::of(context)?.query());
    Ok(call.send(request).await?.value)
}

pub(crate) async fn create(context: &Context, args: TokenCreateArgs) -> Result<(), CliError> {
    let purpose = purpose(&args)?;
    let what = render::purpose(&purpose);
    let advice = advice(context, &purpose);
    let ttl_seconds = checked_ttl_seconds("ttl", args.ttl)?;
    if let Some(path) = &args.out {
        check_output_path(path)?;
        OutputKind::TOKEN.check(context, path)?;
        check_not_in_use(context, path)?;
    }
    let request = CreateTokenRequest { purpose, ttl_seconds, note: args.note };
    // Measure from before the request, so that a TTL of one hour is shown as one hour.
    let requested_at = now();
    let response = request_token(context, &context.client()?, &request).await?;
    note_if_shortened(requested_at.plus(ttl_seconds * 1000), response.expires_at);
    let expires = relative(response.expires_at, requested_at);
    note(&format!("token {}: {what}; expires {expires}", response.id));
    print_created(context, &response, args.out.as_deref())?;
    advice.iter().for_each(|text| note(text));
    Ok(())
}

/// Writes a new token to the file `out`, or else prints it.
pub(crate) fn print_created(
    context: &Context, response: &CreateTokenResponse, out: Option<&Path>,
) -> Result<(), CliError> {
    let Some(path) = out else { return context.output.show(response, || response.token.clone()) };
    let replaced = std::fs::metadata(path).is_ok_and(|file| file.len() > 0);
    save_token(path, response)?;
    let replaced = if replaced { ", in place of its earlier contents" } else { "" };
    note(&format!("written to {}{replaced}", path.display()));
    let value = serde_json::json!({ "id": response.id, "expires_at": response.expires_at });
    context.output.show(&value, String::new)
}

/// Checks that a token TTL is in range and returns it in seconds.
pub(crate) fn checked_ttl_seconds(flag: &str, ttl: Duration) -> Result<u64, CliError> {
    let seconds = whole_seconds(flag, ttl);
    match seconds {
        1..=TOKEN_SECONDS_MAX => Ok(seconds),
        _ => Err(CliError::Usage(format!("--{flag} is {seconds} s, expected 1s to 365d"))),
    }
}

/// Creates a token like the current one, then uses it to delete the old one. The old token is
/// therefore only deleted once the new one works.
async fn renew(context: &Context, args: TokenRenewArgs) -> Result<(), CliError> {
    let ttl_seconds = checked_ttl_seconds("ttl", args.ttl)?;
    let (old, file) = context.token_in_use()?;
    let path = args.out.or(file).ok_or_else(|| {
        CliError::Usage("the current token was not read from a file: specify where to write the new one with --out".into())
    })?;
    check_output_path(&path)?;
    OutputKind::TOKEN.check(context, &path)?;
    let credentials = context.credentials()?;
    let client = credentials.client(context.addresses())?;
    let tokens = client.tokens(context.read()).await?.value;
    let current = tokens.into_iter().find(|token| token.id == old);
    let current =
        current.ok_or_else(|| CliError::Refused(format!("token {old} does not exist")))?;
    let login = login::login_file_for_token(context, &client, &old).await?;
    let request = CreateTokenRequest { purpose: current.purpose, ttl_seconds, note: current.note };
    let next = request_token(context, &client, &request).await?;
    save_token(&path, &next)?;
    let new_credentials = credentials.with_token(Secret::new(next.token.clone()));
    new_credentials.client(context.addresses())?.delete_token(&old).await?;
    if let Some(login) = login {
        logout::remove(&login)?;
        note(&format!(
            "the login in {} was invalidated along with {old}: run `mesh auth login` again",
            login.display()
        ));
    }
    let (id, expires_at) = (&next.id, next.expires_at);
    let value = serde_json::json!({ "id": id, "expires_at": expires_at, "file": path });
    context.output.show(&value, || {
        format!(
            "wrote token {id} to {}, valid until {expires_at}; {old} was deleted",
            path.display()
        )
    })
}

/// Writes a newly created token to a file. The token already exists on the server, so the error
/// explains how to delete it.
pub(super) fn save_token(path: &Path, created: &CreateTokenResponse) -> Result<(), CliError> {
    write_atomic(path, format!("{}\n", created.token).as_bytes()).map_err(|error| {
        CliError::Refused(format!(
            "{}; the token is lost\n  hint: delete it with `mesh token delete {}`",
            Chain(&error),
            created.id
        ))
    })
}

/// Checks the output path before the token is created, so that the token is not lost.
pub(crate) fn check_output_path(path: &Path) -> Result<(), CliError> {
    let write_error = |reason: &str| Err(CliError::file("write", path, reason));
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    match folder {
        _ if path.is_dir() => write_error("it is a directory"),
        Some(folder) if !folder.is_dir() => write_error("its directory does not exist"),
        Some(_) | None => Ok(()),
    }
}

/// Determines the token's purpose from the flags.
fn purpose(args: &TokenCreateArgs) -> Result<TokenPurpose, CliError> {
    let services = args.service.clone();
    let reject_services = |what: &str| {
        let text = format!("--service is for node tokens and operators, not for {what}");
        if services.is_empty() { Ok(()) } else { Err(CliError::Usage(text)) }
    };
    let require_services = |what: &str| {
        let text = format!("{what} needs --service: which services, such as web or 'batch-*'");
        if services.is_empty() { Err(CliError::Usage(text)) } else { Ok(services.clone()) }
    };
    let role = match args.role {
        None => None,
        Some(RoleName::Operator) => {
            Some(Role::Operator { services: require_services("an operator")? })
        }
        Some(RoleName::Admin) => reject_services("admins").map(|()| Some(Role::Admin))?,
        Some(RoleName::Viewer) => reject_services("viewers").map(|()| Some(Role::Viewer))?,
        Some(RoleName::Metrics) => reject_services("metrics").map(|()| Some(Role::Metrics))?,
    };
    if let Some(role) = role {
        return Ok(TokenPurpose::Api { role });
    }
    if args.server.is_some() || args.any_server {
        reject_services("servers")?;
        return Ok(TokenPurpose::Server { name: args.server.clone() });
    }
    if args.node.is_some() || args.any_node {
        if services.is_empty() {
            note("without --service, the node hosts only what is adopted, or allowed later");
        }
        let policy = NodePolicy { services };
        return Ok(TokenPurpose::Node { name: args.node.clone(), policy });
    }
    Err(CliError::Usage(
        "what is the token for? expected --node NAME, --server NAME or --role ROLE".to_owned(),
    ))
}

/// Returns a hint on how to use the token.
fn advice(context: &Context, purpose: &TokenPurpose) -> Option<String> {
    let servers = context.addresses().join(",");
    match purpose {
        TokenPurpose::Node { .. } => {
            Some(format!("on the host: mesh join {servers} --token-file FILE"))
        }
        TokenPurpose::Server { .. } => Some(format!(
            "on the server: mesh server join {servers} --token-file FILE --api-address HOST:7300 \
             --raft-address HOST:7301"
        )),
        TokenPurpose::Api { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use clap::Parser;

    use super::*;
    use crate::args::{Cli, Command};

    fn purpose_from_flags(words: &str) -> Result<String, String> {
        let tokens = ["mesh", "token", "create"].into_iter().chain(words.split_whitespace());
        let cli = Cli::try_parse_from(tokens).map_err(|_| "usage".to_owned())?;
        match cli.command {
            Command::Token(TokenCommand::Create(args)) => {
                purpose(&args).map(|p| render::purpose(&p)).map_err(|error| error.to_string())
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn output_path_is_checked_first() {
        let dir = tempfile::tempdir().unwrap();
        let said = |path: &Path| check_output_path(path).map_err(|error| error.to_string());
        assert_eq!(said(&dir.path().join("new.token")), Ok(()));
        assert_eq!(said(Path::new("new.token")), Ok(()));
        let absent = said(&dir.path().join("none/new.token")).unwrap_err();
        assert!(absent.ends_with("its directory does not exist"), "{absent}");
        let folder = said(dir.path()).unwrap_err();
        assert!(folder.ends_with("it is a directory"), "{folder}");
    }

    #[test]
    fn ttl_ranges_from_a_second_to_a_year() {
        let year = 365 * 86_400;
        for (ttl, good) in [(0, false), (1, true), (year, true), (year + 1, false)] {
            assert_eq!(checked_ttl_seconds("ttl", Duration::from_secs(ttl)).is_ok(), good, "{ttl}");
        }
        assert!(checked_ttl_seconds("ttl", Duration::from_millis(999)).is_err());
    }

    #[test]
    fn flags_determine_token_purpose() {
        let cases = [
            ("--node web-7 --service web,batch-*", "node web-7, may host web,batch-*"),
            ("--any-node --service * --ttl 10m", "node (any name), may host *"),
            ("--server ctl-2", "server ctl-2"),
            ("--role operator --service web", "API as operator of web"),
            ("--role metrics", "API for metrics"),
        ];
        for (words, want) in cases {
            assert_eq!(purpose_from_flags(words).as_deref(), Ok(want), "{words}");
        }
        for (words, want) in [
            ("", "what is the token for?"),
            ("--role operator", "an operator needs --service"),
            ("--role viewer --service web", "--service is for node tokens"),
            ("--server ctl-2 --service web", "--service is for node tokens"),
            ("--node web-7 --role admin", "usage"),
            ("--node web!", "usage"),
            ("--role metrics --ttl 5", "usage"),
        ] {
            let got = purpose_from_flags(words).unwrap_err();
            assert!(got.starts_with(want), "{words}: {got}");
        }
    }
}
