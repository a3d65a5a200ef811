//! `mesh auth login`.

mod callback;
pub(crate) mod sso;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use mesh_core::api::LoginRequest;
use mesh_core::name::{OperatorName, TokenId};
use mesh_net::client::Client;
use mesh_net::clock::now;
use mesh_net::csr;
use mesh_net::token::Secret;

use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::context::login::Login;
use crate::error::CliError;
use crate::output::note;
use crate::util::time::{parse_duration, relative, whole_seconds};

/// The allowed lifetime of an operator certificate.
const LOGIN_SECONDS: std::ops::RangeInclusive<u64> = 60..=86_400;

/// The arguments of `mesh auth login`.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
The certificate has the token's permissions and becomes invalid with the token. Later commands \
use it, and the servers of --addr, unless you pass them a token.

Examples:
  mesh auth login --token-file alice.token --ttl 8h
  mesh auth login --sso corp
  mesh auth login --sso ci --jwt-file job.jwt")]
pub struct LoginArgs {
    /// Your name in the audit log [default: your user name]
    #[arg(long, env = "MESH_LOGIN_NAME")]
    pub name: Option<OperatorName>,
    /// Certificate lifetime, at most 24h
    #[arg(long, env = "MESH_LOGIN_TTL", default_value = "8h", value_parser = parse_duration)]
    pub ttl: Duration,
}

/// Exchanges the token for a certificate. The private key is generated locally and never leaves
/// this host.
pub(crate) async fn run(context: &Context, args: LoginArgs) -> Result<(), CliError> {
    if let Some(added) = context.added_args::<sso::SsoArgs>()?
        && let Some(method) = &added.sso
    {
        return sso::run(context, method, &added).await;
    }
    let path = context.login_path()?;
    OutputKind::LOGIN.check(context, &path)?;
    let operator = args.name.map_or_else(default_operator_name, Ok)?;
    let ttl_seconds = whole_seconds("ttl", args.ttl);
    if !LOGIN_SECONDS.contains(&ttl_seconds) {
        return Err(CliError::Usage(format!("--ttl is {ttl_seconds} s, expected 1m to 24h")));
    }
    let (key, csr_pem) = csr::generate().map_err(|error| CliError::Refused(error.to_string()))?;
    let client = context.by_token()?.client(context.addresses())?;
    let response = client.login(&LoginRequest { operator, ttl_seconds, csr_pem }).await?;
    let mut login = Login::new(response, &key);
    login.addr = context.given_addresses();
    save(context, &login, &path).await?;
    let value = serde_json::json!({
        "id": login.id, "expires_at": login.expires_at, "file": path,
    });
    context.output.show(&value, || {
        let (id, expires, path) = (&login.id, relative(login.expires_at, now()), path.display());
        format!(
            "logged in as {id}; expires {expires}\nthe key is stored in {path}; no token is needed until then"
        )
    })
}

/// Saves `login`. If it replaces a session of the same person, that one ends, because no logout
/// could reach it any more.
async fn save(context: &Context, login: &Login, path: &Path) -> Result<(), CliError> {
    let replaced = Login::read(path, now()).ok().flatten();
    login.write(path)?;
    let Some(Login { id, token: Some(token), addr, .. }) = replaced else { return Ok(()) };
    let is_own = id == login.id && addr == login.addr;
    if is_own && super::logout::sign_out(context, &Secret::new(token)).await.is_ok() {
        note("your previous session has ended, with the tokens that came from it");
    } else {
        note(&format!(
            "the previous session of {id} stays valid until it expires, or until `mesh auth revoke`"
        ));
    }
    Ok(())
}

/// Returns `$USER` as an operator name, if it is a valid one.
fn default_operator_name() -> Result<OperatorName, CliError> {
    let user = std::env::var("USER").unwrap_or_default().to_lowercase();
    if user.is_empty() {
        return Err(CliError::Usage("$USER is not set\n  hint: choose a name with --name".into()));
    }
    user.parse()
        .map_err(|error| CliError::Usage(format!("{error}\n  hint: choose a name with --name")))
}

/// Returns the path of the saved login if it was obtained with `token`, because revoking the token
/// also invalidates that login.
pub(super) async fn login_file_for_token(
    context: &Context, client: &Client, token: &TokenId,
) -> Result<Option<PathBuf>, CliError> {
    // An unreadable login is treated as unrelated to the token.
    let Ok(path) = context.login_path() else { return Ok(None) };
    let Ok(Some(login)) = Login::read(&path, now()) else { return Ok(None) };
    let Ok(identity) = login.identity() else { return Ok(None) };
    let serial = &identity.current().serial;
    let all = client.logins(context.read()).await?.value;
    let ours = all.iter().any(|known| known.token == *token && known.serial == *serial);
    Ok(ours.then_some(path))
}
