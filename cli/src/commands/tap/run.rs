//! Runs `mesh tap`.

use std::collections::BTreeSet;

use mesh_core::api::{TapEvent, TapRequest};
use mesh_core::query::TapFilter;

use super::args::TapArgs;
use super::render;
use crate::context::Context;
use crate::error::CliError;
use crate::output::note;

/// Prints requests as they complete. Exiting stops the tap on all agents.
pub(crate) async fn run(context: &Context, args: TapArgs) -> Result<(), CliError> {
    let TapArgs { service, to, from, path, method, status, when, node, count, duration } = args;
    let filter = TapFilter { service, to, from, path, method, status, when };
    let (what, seconds) = (filter.to_string(), duration.as_secs().max(1));
    let mut tapped = context.client()?.tap(&TapRequest { filter, nodes: node, seconds }).await?;
    note(&format!("{what}, for {seconds} s"));
    let most = count.unwrap_or(u64::MAX);
    let (mut shown, mut begun, mut missing) = (0, false, BTreeSet::new());
    while shown < most {
        let Some(line) = tapped.next().await? else { break };
        match &line.told {
            TapEvent::Call(_) => shown += 1,
            TapEvent::Begun => begun = true,
            TapEvent::LeftOut(_) => {}
            TapEvent::Missing(why) => drop(missing.insert(format!("{}: {why}", line.node))),
        }
        context.output.line(&line, || render::tap_line(&line))?;
    }
    if !begun {
        let hosts: Vec<String> = missing.into_iter().collect();
        return Err(CliError::Unavailable(format!(
            "the tap did not start on any host: {}",
            hosts.join("; ")
        )));
    }
    if shown == 0 {
        note("no matching request completed in that time");
    }
    Ok(())
}
