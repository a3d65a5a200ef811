//! Runs `mesh why`.

use mesh_core::why::{WhyHttp, WhyQuery, WhyResponse};

use super::args::WhyArgs;
use super::render;
use crate::agent_socket::{AgentRequest, find_socket, query_agent};
use crate::context::Context;
use crate::error::CliError;
use crate::output::{green, red};

/// Prints whether a request would be allowed, and why. A denial results in exit code 1.
pub(crate) async fn run(context: &Context, args: WhyArgs) -> Result<(), CliError> {
    let http = args.method.zip(args.path).map(|(method, path)| {
        // Clients never send the fragment.
        let path = path.split('#').next().unwrap_or_default().to_owned();
        WhyHttp { method: method.to_uppercase(), path, headers: args.header }
    });
    let query = WhyQuery { from: args.caller, to: args.service, http };
    let response: WhyResponse = match find_socket().filter(|_| context.prefers_agent()) {
        Some(socket) => query_agent(&socket, &AgentRequest::Why { query: query.clone() }).await?,
        None => context.client()?.why(&query).await?.value,
    };
    context.output.show(&response, || color_verdict(&render::why(&query, &response)))?;
    if response.allowed { Ok(()) } else { Err(CliError::No) }
}

/// Colors the first word of `text` according to the verdict.
fn color_verdict(text: &str) -> String {
    match text.split_once(' ') {
        Some(("ALLOWED", rest)) => format!("{} {rest}", green("ALLOWED")),
        Some((word, rest)) => format!("{} {rest}", red(word)),
        None => text.to_owned(),
    }
}
