//! Runs `mesh slow`.

use super::args::SlowArgs;
use super::render;
use crate::context::Context;
use crate::error::CliError;

pub(crate) async fn run(context: &Context, args: SlowArgs) -> Result<(), CliError> {
    let mut response = context.client()?.slow(args.since, args.service.as_ref()).await?;
    response.calls.truncate(usize::try_from(args.count).unwrap_or(usize::MAX));
    context.output.show(&response, || render::slow(&response, args.since, args.service.as_ref()))
}
