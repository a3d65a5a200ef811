//! The commands for JWT-SVIDs: `mesh agent jwt`, `mesh ca bundle` and `mesh ca rotate --jwt`.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, Permissions, set_permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use mesh_core::api::{JwtIssuerInfo, JwtKeyState, RotateJwtKeyRequest};
use mesh_core::api_routes::route;
use mesh_core::jwt_issuer::STAGED_FOR_MS;
use mesh_core::name::ServiceName;
use mesh_core::time::UnixMillis;
use mesh_net::clock::now;
use mesh_net::files;
use mesh_net::telemetry::Chain;
use serde::Deserialize;

use crate::agent_socket::{AgentRequest, SocketArgs, query_agent};
use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;
use crate::util::prompt::confirm;
use crate::util::time::relative;

const COMPROMISED: &str =
    "This withdraws every key that has signed JWTs, and agents fetch new tokens at once.
Exported files follow within a minute, or when you start mesh-jwt@SERVICE.service on their host.
A verifier that has cached a withdrawn key accepts its tokens, forged ones too, until it drops that
key. Restart such verifiers, and revoke what they have issued in exchange for tokens.";

/// Export a local service's JWTs, for Vault, AWS and other verifiers
#[derive(Args)]
#[command(after_help = "\
Writes NAME.jwt for each audience under jwt in the service's policy. Needs root. The agent renews \
the tokens, so enable mesh-jwt@SERVICE.timer to export them every minute.

Examples:
  mesh agent jwt web --out /var/lib/web/jwts")]
pub(crate) struct ExportArgs {
    /// Service name, such as web
    service: ServiceName,
    /// Output directory; if it has the setgid bit, its group can read the files
    #[arg(long, env = "MESH_AGENT_JWT_OUT", value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    socket: SocketArgs,
}

/// Write the public documents of the JWT issuer, for a static web server
#[derive(Args)]
#[command(after_help = "\
Writes the OpenID configuration, the JWKS and the SPIFFE bundle to DIR/.well-known. Serve DIR at the \
issuer's URL, and run this again after each rotation.

Examples:
  mesh ca bundle --out /var/www/id")]
pub(crate) struct BundleArgs {
    /// Output directory
    #[arg(long, env = "MESH_CA_BUNDLE_OUT", value_name = "DIR")]
    out: PathBuf,
}

/// The response to `AgentRequest::Jwt`. It contains credentials and must not be printed.
#[derive(Deserialize)]
struct ExportedJwts {
    tokens: BTreeMap<String, String>,
    expires_at: UnixMillis,
}

/// `mesh agent jwt`.
pub(crate) async fn export(context: &Context) -> Result<(), CliError> {
    let Some(ExportArgs { service, out, socket }) = context.added_args()? else { return Ok(()) };
    let request = AgentRequest::Jwt { service: service.to_string() };
    let ExportedJwts { tokens, expires_at } = query_agent(&socket.socket, &request).await?;
    let path_of = |name| out.join(format!("{name}.jwt"));
    let kind = OutputKind { name: "a JWT", start: "eyJ", is_renamed: true };
    tokens.keys().try_for_each(|name| kind.check(context, &path_of(name)))?;
    for (name, token) in &tokens {
        files::write_for_group(&path_of(name), token.as_bytes())
            .map_err(|error| CliError::Refused(Chain(&error).to_string()))?;
    }
    let paths = Vec::from_iter(tokens.keys().map(|name| path_of(name).display().to_string()));
    context.output.show(&serde_json::json!({ "files": paths, "expires_at": expires_at }), || {
        format!("wrote {}; the tokens expire {}", paths.join(", "), relative(expires_at, now()))
    })
}

/// `mesh ca bundle`.
pub(crate) async fn bundle(context: &Context) -> Result<(), CliError> {
    let Some(BundleArgs { out }) = context.added_args()? else { return Ok(()) };
    let info = context.client()?.route::<route::JwtIssuer>().send(&()).await?.value;
    for (name, text) in &info.documents {
        let path = out.join(name);
        write_public(&path, text).map_err(|error| {
            CliError::Refused(format!("cannot write {}: {}", path.display(), Chain(&*error)))
        })?;
    }
    context.output.show(&info, || {
        format!(
            "wrote {} documents; serve {} at {}",
            info.documents.len(),
            out.display(),
            info.issuer
        )
    })
}

fn write_public(path: &Path, text: &str) -> Result<(), Box<dyn std::error::Error>> {
    path.parent()
        .into_iter()
        .try_for_each(|folder| DirBuilder::new().recursive(true).create(folder))?;
    if path.exists() {
        return Ok(files::write_like(path, text.as_bytes())?);
    }
    files::write_atomic(path, text.as_bytes())?;
    Ok(set_permissions(path, Permissions::from_mode(0o644))?)
}

/// `mesh ca rotate --jwt`.
pub(crate) async fn rotate(
    context: &Context, request: &RotateJwtKeyRequest, yes: bool,
) -> Result<(), CliError> {
    match (request.compromised, yes) {
        (true, true) => note(COMPROMISED),
        (true, false) => confirm(COMPROMISED, "not replaced")?,
        (false, _) => {}
    }
    let info = context.client()?.route::<route::RotateJwtKey>().send(request).await?.value;
    if info.site.is_none() {
        note(&format!(
            "publish the new key now: run `mesh ca bundle --out DIR`, and serve DIR at {}",
            info.issuer
        ));
    }
    context.output.show(&info, || describe(&info))
}

/// Describes the issuer for `mesh ca status`, if the mesh has one.
pub(crate) async fn status(context: &Context) -> Result<Option<String>, CliError> {
    match context.client()?.route::<route::JwtIssuer>().send(&()).await {
        Ok(response) => Ok(Some(describe(&response.value))),
        Err(error) if error.has_code("no_route") || error.has_code("no_jwt_issuer") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn describe(info: &JwtIssuerInfo) -> String {
    let keys = info.keys.iter().map(|key| {
        let state = match key.state {
            JwtKeyState::Active => format!("signs; it began {}", relative(key.since, now())),
            JwtKeyState::Staged => {
                format!("signs once it is published, from {}", key.since.plus(STAGED_FOR_MS))
            }
            _ => "is published until its tokens have expired".to_owned(),
        };
        format!("\n  key {} {state}", key.id)
    });
    format!("JWT issuer {}{}", info.issuer, String::from_iter(keys))
}
