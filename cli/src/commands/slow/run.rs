//! Runs `mesh traffic slow`.

use std::collections::BTreeSet;

use mesh_core::name::ServiceName;
use mesh_core::policy::{PolicyObject, text};
use mesh_core::query::SlowCall;
use mesh_net::client::Client;

use super::args::SlowArgs;
use super::render::{self, InjectedDelays};
use crate::commands::hints::{look_up, warn_if_unknown};
use crate::context::Context;
use crate::error::CliError;
use crate::util::exchanges::WithExchanges;

pub(crate) async fn run(context: &Context, args: SlowArgs) -> Result<(), CliError> {
    let (client, service) = (context.client()?, args.service.as_ref());
    let mut response = client.slow(args.since, service).await?;
    response.calls.truncate(usize::try_from(args.count).unwrap_or(usize::MAX));
    warn_if_unknown(&client, service).await;
    let delays = injected_delays(&client, &response.calls).await;
    let both = WithExchanges::fetch(response, &client, args.since, service).await?;
    let requests = || render::slow(&both.response, args.since, service, &delays);
    context.output.show(&both, || requests() + &both.tcp_table())
}

/// Reads the delays from the policy of each service whose `calls` spent the longest in the agents.
async fn injected_delays(client: &Client, calls: &[SlowCall]) -> InjectedDelays {
    let in_agents = calls.iter().filter(|call| call.stages.longest().1 == call.stages.agents_us);
    let services: BTreeSet<ServiceName> =
        in_agents.filter_map(|call| call.dst.parse().ok()).collect();
    let mut delays = InjectedDelays::new();
    for service in services {
        let Some(result) = look_up(client, &service).await else { break };
        if let Ok(response) = result {
            delays.insert(service.to_string(), delays_in(&response.policy));
        }
    }
    delays
}

/// Returns the delays that a service's `policy` injects, in milliseconds.
fn delays_in(policy: &str) -> Vec<u64> {
    let mut delays = Vec::new();
    for object in text::parse("policy.toml", policy).map(|file| file.objects).unwrap_or_default() {
        let PolicyObject::Service(service) = object else { continue };
        let of_routes = service.routes.iter().filter_map(|route| route.steering.fault.as_ref());
        let faults = service.fault.iter().chain(of_routes);
        delays.extend(faults.filter_map(|fault| fault.delay).map(|delay| delay.time_ms));
    }
    delays
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_of_the_service_and_its_routes_are_found() {
        let policy = r#"
[service.orders]
protocol = "http"
fault = { delay = { time = "250ms", percent = 10 } }

[[service.orders.route]]
match = { header = { x-chaos = "on" } }
to = [{}]
fault = { delay = { time = "7s" } }
"#;
        assert_eq!(delays_in(policy), [250, 7_000]);
    }
}
