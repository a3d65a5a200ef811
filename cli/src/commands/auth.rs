//! `mesh auth`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::FalseyValueParser;
use clap::{Args, Subcommand};
use mesh_core::api::{
    AuthMethodInfo, OwnedCredential, RevokeSessionsRequest, SetAuthMethodRequest, SsoSessionInfo,
};
use mesh_core::api_routes::route;
use mesh_core::name::AuthMethodName;
use mesh_core::sso::{AuthSettings, Credential};
use mesh_net::client::ClientError;
use mesh_net::clock::now;

use super::token::render::role;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{printable, sanitize, table};
use crate::util::input::read_text;
use crate::util::time::relative;

/// How long a server may wait for a provider: for its metadata, its keys, a token and the user.
pub(super) const PROVIDER_WAIT: Duration = Duration::from_secs(40);

/// Let people and CI jobs sign in through an identity provider
#[derive(Args)]
#[command(after_help = "\
Examples:
  mesh auth set corp --file corp.toml --secret-file corp.secret
  mesh auth revoke alice@example.com")]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    command: AuthCommand,
}

#[derive(Subcommand)]
enum AuthCommand {
    /// Create or replace an auth method; a change ends its sessions
    #[command(after_help = "Examples:\n  mesh auth set ci --file ci.toml")]
    Set(SetArgs),
    /// List the auth methods
    #[command(after_help = "Examples:\n  mesh auth list")]
    List,
    /// Print the file of an auth method
    #[command(after_help = "Examples:\n  mesh auth show corp")]
    Show {
        /// Name of the method
        method: AuthMethodName,
    },
    /// Delete an auth method, and end its sessions
    #[command(after_help = "Examples:\n  mesh auth delete corp")]
    Delete {
        /// Name of the method
        method: AuthMethodName,
    },
    /// List who is signed in
    #[command(after_help = "Examples:\n  mesh auth sessions")]
    Sessions,
    /// End the sessions of a person or job, and the tokens that came from them
    #[command(after_help = "\
They can sign in again for as long as the provider lets them.

Examples:
  mesh auth revoke alice@example.com")]
    Revoke {
        /// Name, email address, subject or token ID, as `mesh auth sessions` lists it
        name: String,
    },
}

#[derive(Args)]
struct SetArgs {
    /// Name of the method
    method: AuthMethodName,
    /// TOML file with the provider and the grants
    #[arg(long, env = "MESH_AUTH_SET_FILE", value_name = "FILE")]
    file: PathBuf,
    /// File with the client secret, or - for standard input [default: keep the stored one]
    #[arg(long, env = "MESH_AUTH_SET_SECRET_FILE", value_name = "FILE")]
    secret_file: Option<PathBuf>,
    /// Store the method even if its provider does not respond
    #[arg(long, env = "MESH_AUTH_SET_SKIP_CHECK", value_parser = FalseyValueParser::new())]
    skip_check: bool,
}

/// `mesh auth`.
pub(crate) async fn run(context: &Context) -> Result<(), CliError> {
    let Some(AuthArgs { command }) = context.added_args()? else { return Ok(()) };
    let output = &context.output;
    match command {
        AuthCommand::Set(args) => set(context, args).await,
        AuthCommand::List => {
            let methods = context.client()?.route::<route::AuthMethods>().send(&()).await?.value;
            output.show(&methods, || render_methods(&methods))
        }
        AuthCommand::Show { method } => {
            let methods = context.client()?.route::<route::AuthMethods>().send(&()).await?.value;
            let missing = || CliError::Refused(format!("auth method {method} does not exist"));
            let found = methods.iter().find(|one| one.name == method).ok_or_else(missing)?;
            output.show(found, || printable(found.text.trim_end()))
        }
        AuthCommand::Delete { method } => {
            let client = context.client()?;
            let call = client.route::<route::DeleteAuthMethod>().name(method.as_str());
            let response = call.send(&()).await?.value;
            output.show(&response, || {
                format!("deleted the auth method {method}, and ended its sessions")
            })
        }
        AuthCommand::Sessions => {
            let sessions = context.client()?.route::<route::SsoSessions>().send(&()).await?.value;
            output.show(&sessions, || render_sessions(&sessions))
        }
        AuthCommand::Revoke { name } => revoke(context, name).await,
    }
}

async fn revoke(context: &Context, name: String) -> Result<(), CliError> {
    let (client, mut request) = (context.client()?, RevokeSessionsRequest::default());
    let shown = sanitize(&name);
    request.name = name;
    let response = match client.route::<route::RevokeSessions>().send_extended(&request).await {
        Err(ClientError::Api { status: 404, .. }) => {
            return Err(CliError::Refused(format!(
                "no session or token belongs to {shown}, so nothing was ended\n  hint: the provider may know them by another name; see `mesh auth sessions`"
            )));
        }
        response => response?.value,
    };
    context.output.show(&response, || {
        let mut lines =
            vec![format!("ended the sessions of {shown}; disable the account at the provider too")];
        match &response.companion.credentials {
            Some(credentials) => lines.extend(credentials.iter().map(describe_outcome)),
            None => lines.push(
                "tokens that they created stay valid until all servers are upgraded: see `mesh auth audit list` and `mesh token delete`".to_owned(),
            ),
        }
        lines.join("\n")
    })
}

fn describe_outcome(owned: &OwnedCredential) -> String {
    let OwnedCredential { credential, expires_at, .. } = owned;
    if !owned.is_lasting {
        return format!("ended {credential}");
    }
    let command = match credential {
        Credential::Token(id) => format!("mesh token delete {id}"),
        Credential::PeerToken(peer) => format!("mesh peer remove {peer}"),
        _ => "mesh auth audit list".to_owned(),
    };
    format!("kept {credential}, which lasts until {expires_at}; to end it, run `{command}`")
}

/// Returns the name of whoever has `session`, with an email address that is not the name.
pub(super) fn person(session: &SsoSessionInfo) -> String {
    let email = session.email.as_ref().map(|email| format!(" <{email}>")).unwrap_or_default();
    sanitize(&format!("{}{email}", session.name))
}

async fn set(context: &Context, args: SetArgs) -> Result<(), CliError> {
    let SetArgs { method, file, secret_file, skip_check } = args;
    let mut request = SetAuthMethodRequest::default();
    (request.text, request.skip_check) = (read_text(&file)?, skip_check);
    let settings = AuthSettings::parse(&file.display().to_string(), &request.text);
    let has_client = settings.map_err(CliError::Files)?.client.is_some();
    let read_secret = |path: &Path| read_text(path).map(|text| text.trim().to_owned());
    request.secret = secret_file.as_deref().map(read_secret).transpose()?;
    let client = context.client()?;
    let call = client.route::<route::SetAuthMethod>().name(method.as_str());
    let response = call.extra_time(PROVIDER_WAIT).send(&request).await?.value;
    context.output.show(&response, || {
        let secret = if has_client && !response.has_secret { ", without a client secret" } else { "" };
        let flag = if has_client { "" } else { " --jwt-file FILE" };
        match response.changed {
            true => format!("stored the auth method {method}{secret}; any earlier sessions have ended\nnext: mesh auth login --sso {method}{flag}"),
            false => format!("the auth method {method} is unchanged"),
        }
    })
}

fn render_methods(methods: &[AuthMethodInfo]) -> String {
    if methods.is_empty() {
        return "no auth methods; add one with `mesh auth set NAME --file FILE`".to_owned();
    }
    let rows = methods.iter().map(|method| {
        let settings = AuthSettings::parse(method.name.as_str(), &method.text).ok();
        let (issuer, client, audience) =
            settings.map(|one| (one.issuer.url, one.client, one.audience)).unwrap_or_default();
        let [client, audience] =
            [client, audience].map(|text| sanitize(text.as_deref().unwrap_or("-")));
        vec![
            method.name.to_string(),
            sanitize(&issuer),
            client,
            audience,
            method.sessions.to_string(),
        ]
    });
    table(&["NAME", "ISSUER", "CLIENT", "AUDIENCE", "SESSIONS"], rows)
}

fn render_sessions(sessions: &[SsoSessionInfo]) -> String {
    if sessions.is_empty() {
        return "nobody is signed in through an auth method".to_owned();
    }
    let rows = sessions.iter().map(|one| {
        let ends = relative(one.expires_at, now());
        vec![person(one), one.method.to_string(), role(&one.role), ends, one.id.to_string()]
    });
    table(&["NAME", "METHOD", "ROLE", "ENDS", "TOKEN"], rows)
}
