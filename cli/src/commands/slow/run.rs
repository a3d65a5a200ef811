//! Runs `mesh slow`.

use super::args::SlowArgs;
use super::render;
use crate::context::Context;
use crate::error::CliError;

pub(crate) async fn run(context: &Context, args: SlowArgs) -> Result<(), CliError> {
    let mut answer = context.client()?.slow(args.since, args.service.as_ref()).await?;
    answer.calls.truncate(usize::try_from(args.count).unwrap_or(usize::MAX));
    context.output.show(&answer, || render::slow(&answer, args.since, args.service.as_ref()))
}
