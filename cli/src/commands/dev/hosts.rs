//! The sample's hosts, each with an agent and its applications.

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use mesh_agent::Deps;
use mesh_agent::config::Config;
use mesh_agent::hot_restart::Handover;
use mesh_core::api::{CreateTokenRequest, TokenPurpose};
use mesh_core::catalog::NodePolicy;
use mesh_net::client::Client;
use prometheus_client::registry::Registry;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::apps::{self, App};
use super::gateway;
use super::place::{ADMIN, AddressBlock, DNS, DevDir, HTTP, INBOUND};
use super::sample::{self, HOSTS, SampleHost};
use crate::error::CliError;

/// The TTL of the sample's join tokens, in seconds.
const TOKEN_SECONDS: u64 = 600;

/// Returns the last octet of the address on which a host's applications listen. The agent does not
/// advertise that address, so it plays the role of 127.0.0.1 on a real host.
pub(super) fn app_octet(host: &SampleHost) -> u8 {
    host.number + 100
}

/// Starts the applications of `host` as tasks of `tasks`.
pub(super) async fn start_apps(
    host: &SampleHost, block: &AddressBlock, stop: &CancellationToken,
    tasks: &mut JoinSet<Result<(), CliError>>,
) -> Result<(), CliError> {
    for app in host.apps {
        let upstream = app.upstreams.first().filter(|_| app.service == "orders");
        let app = App {
            name: format!("{}-v{}", app.service, app.version),
            listen: block.port(app_octet(host), app.port),
            upstream: upstream.map(|(_, port)| block.port(app_octet(host), *port)),
        };
        let serving = apps::bind(app, stop.clone()).await?;
        tasks.spawn(async move {
            serving.await;
            Ok(())
        });
    }
    Ok(())
}

/// Creates a join token for `host` and starts its agent as a task in `tasks`.
pub(super) async fn start_agent(
    host: &SampleHost, block: &AddressBlock, dev_dir: &DevDir, client: &Client, servers: &[String],
    stop: &CancellationToken, tasks: &mut JoinSet<Result<(), CliError>>,
) -> Result<(), CliError> {
    let config = config(host, block, dev_dir, client, servers).await?;
    let node = host.node;
    let deps = Deps {
        clock: Arc::new(mesh_net::clock::now),
        registry: Registry::default(),
        shutdown: stop.clone(),
        handover: Handover::default(),
        predecessor: None,
    };
    tasks.spawn(async move {
        mesh_agent::run_extended(config, Default::default(), deps).await.map_err(|error| {
            let error = mesh_net::telemetry::Chain(&error);
            CliError::Refused(format!("agent {node} failed: {error}"))
        })
    });
    Ok(())
}

async fn config(
    host: &SampleHost, block: &AddressBlock, dev_dir: &DevDir, client: &Client, servers: &[String],
) -> Result<Config, CliError> {
    let invalid = |error: String| CliError::Refused(format!("sample host {}: {error}", host.node));
    let node = host.node.parse().map_err(|error| invalid(format!("{error}")))?;
    let is_first = host.number == HOSTS[0].number;
    let mut services = sample::services(host);
    services.extend(is_first.then(|| gateway::SERVICE.to_owned()));
    let services: Result<_, _> = services.iter().map(|name| name.parse()).collect();
    let policy = NodePolicy { services: services.map_err(|error| invalid(format!("{error}")))? };
    let purpose = TokenPurpose::Node { name: Some(node), policy };
    let note = format!("mesh dev, {}", host.node);
    let request = CreateTokenRequest { purpose, ttl_seconds: TOKEN_SECONDS, note };
    let token = client.create_token(&request).await.map_err(|error| invalid(error.to_string()))?;
    let folder = format!("hosts/{}", host.node);
    let token_file = dev_dir.write(&format!("{folder}/join.token"), &token.token)?;
    let user = std::fs::metadata(&token_file).map_err(|error| invalid(format!("{error}")))?.uid();
    let file = sample::host_file(host, block.ip(app_octet(host)), user);
    let services_file = dev_dir.write(&format!("{folder}/services.d/sample.toml"), &file)?;
    if is_first {
        let file = gateway::host_file(block.gateway());
        dev_dir.write(&format!("{folder}/services.d/gateway.toml"), &file)?;
    }
    let data_dir = dev_dir.dir.join(&folder).join("data");
    let node = host.node.parse().map_err(|error| invalid(format!("{error}")))?;
    let mut config = Config::new(node, servers.to_vec(), data_dir);
    // Many agents share this machine.
    config.workers = 1;
    config.token_file = Some(token_file);
    if let Some(services_dir) = services_file.parent() {
        config.services_dir = services_dir.to_owned();
    }
    config.address = Some(block.ip(host.number));
    config.inbound = block.port(host.number, INBOUND);
    config.http = Some(block.port(host.number, HTTP));
    // The sample does not use transparent proxying.
    config.intercept = None;
    config.admin = Some(block.port(host.number, ADMIN));
    // Virtual IPs are the same on every host and these hosts share one machine, so only one agent
    // can serve them.
    config.dns = is_first.then(|| block.port(host.number, DNS));
    config.socket = Some(dev_dir.dir.join(&folder).join("agent.sock"));
    Ok(config)
}
