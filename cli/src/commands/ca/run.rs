//! Runs `mesh ca`.

use std::path::{Path, PathBuf};

use mesh_core::api::{
    CaStatus, CaStepAction, CaStepRequest, CaWriteResponse, ImportRequest, RotateRequest,
};
use mesh_core::rotation::Scope;
use mesh_net::clock::now;

use super::args::{CaCommand, CaRotateArgs};
use super::render;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{line, note};
use crate::util::input::read_text;
use crate::util::prompt::confirm;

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
    let status = fetch_status(context).await?;
    context.output.show(&status, || render::ca(&status, now()))
}

async fn fetch_status(context: &Context) -> Result<CaStatus, CliError> {
    Ok(context.client()?.ca(context.read()).await?.value)
}

async fn rotate(context: &Context, args: CaRotateArgs) -> Result<(), CliError> {
    let scope = if args.intermediates { Scope::Intermediates } else { Scope::Root };
    let client = context.client()?;
    let step = |number, step| CaStepRequest { number, step };
    match (args.plan, args.force, args.abort) {
        (true, _, _) => {
            let status = fetch_status(context).await?;
            context.output.show(&status, || match args.compromised {
                true => render::replacement(&status),
                false => render::plan(&status, scope, now()),
            })
        }
        (_, Some(number), _) => {
            let response = client.step_ca(&step(number, CaStepAction::Force)).await?;
            print_rotation(context, response, "was forced to continue")
        }
        (_, _, Some(number)) => {
            let response = client.step_ca(&step(number, CaStepAction::Abort)).await?;
            print_rotation(context, response, "was aborted")
        }
        (false, None, None) => {
            let compromised = args.compromised;
            if compromised {
                let impact = render::replacement(&fetch_status(context).await?);
                match args.yes {
                    true => note(&impact),
                    false => confirm(&impact, "not replaced")?,
                }
            }
            let response = client.rotate_ca(&RotateRequest { scope, compromised }).await?;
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
