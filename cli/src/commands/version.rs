//! `mesh version`.

use crate::context::Context;
use crate::error::CliError;

pub(crate) fn run(context: &Context) -> Result<(), CliError> {
    let version = env!("CARGO_PKG_VERSION");
    let value = serde_json::json!({ "version": version });
    context.output.show(&value, || format!("mesh {version}"))
}
