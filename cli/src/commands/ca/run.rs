//! Runs `mesh ca`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mesh_core::api::{CA_UPSTREAM, UpstreamChainInfo};
use mesh_core::api::{
    CaStatus, CaStepAction, CaStepRequest, CaWriteResponse, ImportRequest, RotateRequest,
};
use mesh_core::api_routes::route;
use mesh_core::rotation::Scope;
use mesh_net::clock::now;

use super::args::{CaCommand, CaRotateArgs, RotateFlags};
use super::render;
use crate::commands::jwt;
use crate::commands::output_file::OutputKind;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{line, note};
use crate::util::input::read_text;
use crate::util::prompt::confirm;

/// The command of `[ca.upstream]` has a minute, and its certificate may become valid a little later.
const UPSTREAM_WAIT: Duration = Duration::from_secs(90);

/// Runs `mesh ca`.
pub(crate) async fn run(context: &Context, command: CaCommand) -> Result<(), CliError> {
    match command {
        CaCommand::Status => status(context).await,
        CaCommand::Rotate(args) => rotate(context, args).await,
        CaCommand::Csr { out } => csr(context, out).await,
        CaCommand::Import { file } => import(context, &file).await,
    }
}

async fn status(context: &Context) -> Result<(), CliError> {
    let (status, client) = (fetch_status(context).await?, context.client()?);
    let upstream = active_chain(context).await?;
    let conditions = client.route::<route::Conditions>().send(&()).await;
    let mut conditions = conditions.map(|response| response.value).unwrap_or_default();
    conditions.retain(|one| one.condition.kind == CA_UPSTREAM);
    let jwts = jwt::status(context).await?.unwrap_or_default();
    context.output.show(&status, || {
        let upstream = render::upstream(upstream.as_ref(), &conditions, now());
        let ca = render::ca(&status, now());
        let parts = [&ca, &upstream, &jwts].map(|part| part.trim_end());
        Vec::from_iter(parts.into_iter().filter(|part| !part.is_empty())).join("\n\n")
    })
}

/// `mesh ca renew`.
pub(crate) async fn renew(context: &Context) -> Result<(), CliError> {
    let client = context.client()?;
    let call = client.route::<route::RenewUpstream>().extra_time(UPSTREAM_WAIT);
    let chains = call.send(&()).await?.value;
    context
        .output
        .show(&chains, || render::upstream(chains.iter().find(|one| one.active), &[], now()))
}

/// Returns the chain of the signing root. Older servers have none.
async fn active_chain(context: &Context) -> Result<Option<UpstreamChainInfo>, CliError> {
    match context.client()?.route::<route::UpstreamChains>().send(&()).await {
        Ok(response) => Ok(response.value.into_iter().find(|chain| chain.active)),
        Err(error) if error.has_code("no_route") => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn fetch_status(context: &Context) -> Result<CaStatus, CliError> {
    Ok(context.client()?.ca(context.read()).await?.value)
}

/// Returns the lines about the secrets that a new CA does not replace.
async fn other_secrets(context: &Context) -> Result<String, CliError> {
    let status = context.client()?.route::<route::Ca>().send_extended(&()).await?.value;
    let unknown = "replace all other secrets, and with `mesh ca rotate --jwt --compromised` the \
     key that signs JWTs";
    let steps = status.companion.after_leak.unwrap_or_else(|| vec![unknown.to_owned()]);
    Ok(steps.iter().map(|step| format!("\nto do    {}", crate::output::sanitize(step))).collect())
}

async fn rotate(context: &Context, args: CaRotateArgs) -> Result<(), CliError> {
    let scope = if args.intermediates { Scope::Intermediates } else { Scope::Root };
    let client = context.client()?;
    let flags: Option<RotateFlags> = context.added_args()?;
    if let Some(flags) = flags.as_ref().filter(|flags| flags.jwt) {
        let mut request = mesh_core::api::RotateJwtKeyRequest::default();
        (request.immediate, request.compromised) = (flags.immediate, args.compromised);
        return jwt::rotate(context, &request, args.yes).await;
    }
    let is_self_signed = flags.is_some_and(|flags| flags.self_signed);
    let step = |number, step| CaStepRequest { number, step };
    match (args.plan, args.force, args.abort) {
        (true, _, _) => {
            let status = fetch_status(context).await?;
            let chain = active_chain(context).await?.filter(|_| scope == Scope::Root);
            let upstream =
                render::effect_on_upstream(chain.as_ref(), args.compromised || is_self_signed);
            let secrets =
                if args.compromised { other_secrets(context).await? } else { String::new() };
            context.output.show(&status, || match args.compromised {
                true => render::replacement(&status) + &secrets + &upstream,
                false => render::plan(&status, scope, now()) + &upstream,
            })
        }
        (_, Some(number), _) => {
            let warnings = fetch_status(context).await?.warnings;
            let response = client.step_ca(&step(number, CaStepAction::Force)).await?;
            warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
            print_rotation(context, response, "was forced to continue")
        }
        (_, _, Some(number)) => {
            let response = client.step_ca(&step(number, CaStepAction::Abort)).await?;
            print_rotation(context, response, "was aborted")
        }
        (false, None, None) => {
            let compromised = args.compromised;
            if compromised {
                let upstream =
                    render::effect_on_upstream(active_chain(context).await?.as_ref(), true);
                let impact = render::replacement(&fetch_status(context).await?)
                    + &other_secrets(context).await?
                    + &upstream;
                match args.yes {
                    true => note(&impact),
                    false => confirm(&impact, "not replaced")?,
                }
            }
            let response = if is_self_signed {
                client.route::<route::RotateCaSelfSigned>().send(&()).await?.value
            } else {
                let call = client.route::<route::RotateCa>().extra_time(UPSTREAM_WAIT);
                call.send(&RotateRequest { scope, compromised }).await?.value
            };
            let what = match compromised {
                true => {
                    "has replaced the root CA; `mesh status` lists the nodes that have not reconnected yet"
                }
                false => "has started; follow its progress with `mesh ca status`",
            };
            print_rotation(context, response, what)
        }
    }
}

async fn csr(context: &Context, out: Option<PathBuf>) -> Result<(), CliError> {
    let start = "-----BEGIN CERTIFICATE REQUEST";
    let kind = OutputKind { name: "a certificate request", start, is_renamed: false };
    out.iter().try_for_each(|path| kind.check(context, path))?;
    let response = context.client()?.ca_csr().await?;
    let Some(path) = out else { return line(&response.csr_pem) };
    std::fs::write(&path, &response.csr_pem)
        .map_err(|error| CliError::file("write", &path, error))?;
    let value = serde_json::json!({ "file": path, "revision": response.revision });
    context.output.show(&value, || {
        format!(
            "wrote the CSR to {}: have your CA sign it as a CA with path length 1 or more, then run `mesh ca import FILE`",
            path.display()
        )
    })
}

async fn import(context: &Context, path: &Path) -> Result<(), CliError> {
    let request = ImportRequest { cert_pem: read_text(path)? };
    let response = context.client()?.import_ca(&request).await?;
    if response.number == 0 {
        return context
            .output
            .show(&response, || "this root is in use already; its issuers were stored".to_owned());
    }
    print_rotation(
        context,
        response,
        "to the imported root CA has started; follow its progress with `mesh ca status`",
    )
}

fn print_rotation(
    context: &Context, response: CaWriteResponse, what: &str,
) -> Result<(), CliError> {
    let CaWriteResponse { number, revision } = response;
    context.output.show(&response, || format!("rotation {number} {what} (revision {revision})"))
}
