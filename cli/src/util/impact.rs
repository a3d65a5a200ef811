//! Determines what a command would break by taking live capacity away.
//!
//! The results are warnings for `prompt::confirm_impact`. They are advisory: a failure to compute
//! them is itself a warning, and never blocks the command.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use mesh_core::api::{ApplyResponse, ProxyView};
use mesh_core::api_routes::route;
use mesh_core::diagnosis::ProblemKind;
use mesh_core::name::{InstanceId, NodeName, ServiceName, SubsetName};
use mesh_core::policy::{PolicyObject, text};
use mesh_core::resource::Endpoint;
use mesh_net::client::{Client, ClientError, ReadOptions};

use super::prompt::{confirm_impact, is_interactive};
use crate::error::CliError;

/// The number of services that are fetched at once.
const CONCURRENT_READS_MAX: usize = 16;

/// A service and one of its subsets.
type ServiceSubset = (ServiceName, SubsetName);

/// Returns a warning for each of `services`, and each of their weighted subsets, that has no usable
/// instance without those on `node`, and no usable standby.
pub(crate) async fn node_outages(
    client: &Client, node: &NodeName, services: BTreeSet<ServiceName>,
) -> Vec<String> {
    let found = find_node_outages(client, node, services).await;
    found.unwrap_or_else(|error| vec![format!("cannot determine what this would break: {error}")])
}

/// Like `node_outages`, for the instance `name` on the host of `view`, or else all of that host's
/// instances of the service `name`. It only considers the routes that this host knows.
pub(crate) fn local_outages(view: &ProxyView, name: &InstanceId) -> Vec<String> {
    let mut by_service = BTreeMap::<ServiceName, Vec<Endpoint>>::new();
    for status in &view.endpoints {
        by_service.entry(status.service.clone()).or_default().push(status.endpoint.clone());
    }
    let is_named = |endpoint: &Endpoint| endpoint.node == view.node && endpoint.instance == *name;
    let losses = if by_service.values().flatten().any(is_named) {
        Losses::new(by_service, is_named)
    } else {
        by_service.retain(|service, _| service.as_str() == name.as_str());
        Losses::new(by_service, |endpoint| endpoint.node == view.node)
    };
    let routes = view.routes.iter().flat_map(|service| &service.routes);
    let weighted = routes.flat_map(|route| &route.backends).filter(|backend| backend.weight > 0);
    let weighted = weighted.filter_map(|to| Some((to.service.clone(), to.subset.clone()?)));
    losses.warnings(&weighted.collect())
}

/// On a terminal, asks before applying policy that routes requests to a target without instances.
/// `dry_run` is only awaited then. Scripts get the same warnings in the response to the apply.
pub(crate) async fn confirm_apply(
    dry_run: impl Future<Output = Result<ApplyResponse, ClientError>>, yes: bool,
) -> Result<(), CliError> {
    if yes || !is_interactive() {
        return Ok(());
    }
    let plan = match dry_run.await {
        Ok(plan) => plan,
        // The real apply explains why the policy is rejected.
        Err(ClientError::Api { status: 400..500, .. }) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    let has_changes = !plan.added.is_empty() || !plan.changed.is_empty();
    let warnings: Vec<_> = plan.empty_target_warnings().filter(|_| has_changes).cloned().collect();
    confirm_impact(&warnings, false)
}

async fn find_node_outages(
    client: &Client, node: &NodeName, services: BTreeSet<ServiceName>,
) -> Result<Vec<String>, ClientError> {
    let problems = &client.route::<route::Problems>().send(&()).await.ok();
    let peers = &client.route::<route::Peers>().send(&()).await.ok();
    let fetch = |service: ServiceName| async move {
        let response = client.service(&service, ReadOptions::default()).await?.value;
        let objects = text::parse("policy.toml", &response.policy)
            .map(|file| file.objects)
            .unwrap_or_default();
        let tables = objects.iter().filter_map(PolicyObject::service_options);
        // A standby with endpoints may still refuse the callers, or be barred to them.
        let mut problems = problems.iter().flat_map(|response| &response.value.problems);
        let is_broken = problems.any(|one| {
            one.kind == ProblemKind::StandbyBroken.as_str()
                && one.service.as_ref() == Some(&service)
        });
        let mut imports =
            peers.iter().flat_map(|response| &response.value).flat_map(|peer| &peer.imports);
        if imports.any(|one| one.standby_for.contains(&service) && one.problem.is_none()) {
            return Ok((service, Vec::new()));
        }
        for standby in tables.flat_map(|table| table.options.standbys()).filter(|_| !is_broken) {
            if client.service(standby, ReadOptions::default()).await?.value.summary.healthy > 0 {
                return Ok((service, Vec::new()));
            }
        }
        Ok::<_, ClientError>((service, response.endpoints))
    };
    let by_service: BTreeMap<ServiceName, Vec<Endpoint>> =
        stream::iter(services).map(fetch).buffered(CONCURRENT_READS_MAX).try_collect().await?;
    let losses = Losses::new(by_service, |endpoint| endpoint.node == *node);
    if losses.subsets.is_empty() {
        return Ok(losses.warnings(&BTreeSet::new()));
    }
    // The routes of any service may lead to a subset, so this needs the whole policy.
    let version = client.status().await?.value.policy_version;
    let files = client.policy_version(version, ReadOptions::default()).await?.value.files;
    Ok(losses.warnings(&weighted_subsets(&files)))
}

/// The services and subsets that lose their last usable instance.
#[derive(Debug, Default)]
struct Losses {
    services: Vec<ServiceName>,
    /// The subsets of services that keep other instances.
    subsets: BTreeSet<ServiceSubset>,
}

impl Losses {
    fn new(
        by_service: BTreeMap<ServiceName, Vec<Endpoint>>, is_removed: impl Fn(&Endpoint) -> bool,
    ) -> Self {
        let mut losses = Self::default();
        for (service, endpoints) in by_service {
            match capacity_loss(&endpoints, &is_removed) {
                CapacityLoss::Service => losses.services.push(service),
                CapacityLoss::Subsets(emptied) => {
                    losses.subsets.extend(emptied.into_iter().map(|one| (service.clone(), one)));
                }
            }
        }
        losses
    }

    /// Describes the lost services, and those lost subsets that are `weighted`.
    fn warnings(&self, weighted: &BTreeSet<ServiceSubset>) -> Vec<String> {
        let services = self.services.iter().map(|service| format!("service {service}"));
        let subsets = self.subsets.intersection(weighted);
        let subsets = subsets.map(|(service, subset)| format!("subset {subset} of {service}"));
        let describe = |what: String| {
            format!("{what} loses its last usable instance, so requests to it will fail")
        };
        services.chain(subsets).map(describe).collect()
    }
}

/// What loses its last usable instance.
#[derive(Debug, PartialEq, Eq)]
enum CapacityLoss {
    /// The whole service.
    Service,
    /// These subsets, which may be none.
    Subsets(BTreeSet<SubsetName>),
}

fn capacity_loss(endpoints: &[Endpoint], is_removed: impl Fn(&Endpoint) -> bool) -> CapacityLoss {
    let usable = endpoints.iter().filter(|endpoint| endpoint.state.usable());
    let (removed, kept): (Vec<&Endpoint>, Vec<&Endpoint>) =
        usable.partition(|endpoint| is_removed(endpoint));
    if kept.is_empty() && !removed.is_empty() {
        return CapacityLoss::Service;
    }
    let is_emptied = |subset: &SubsetName| !kept.iter().any(|one| one.subsets.contains(subset));
    let subsets = removed.iter().flat_map(|endpoint| endpoint.subsets.clone());
    CapacityLoss::Subsets(subsets.filter(is_emptied).collect())
}

/// Returns the subsets to which a route in the policy `files` sends requests.
fn weighted_subsets(files: &[(String, String)]) -> BTreeSet<ServiceSubset> {
    let candidates = files.iter().filter(|(_, source)| source.contains("subset"));
    let parsed = candidates.filter_map(|(name, source)| text::parse(name, source).ok());
    let mut weighted = BTreeSet::new();
    for object in parsed.flat_map(|file| file.objects) {
        let (routes, default) = match &object {
            PolicyObject::Service(policy) => (&policy.routes, &policy.service),
            PolicyObject::Site(site) => (&site.routes, site.to.as_ref().unwrap_or(&site.gateway)),
            _ => continue,
        };
        let targets = routes.iter().flat_map(|route| &route.to);
        for target in targets.filter(|target| target.weight > 0) {
            let service = target.service.as_ref().unwrap_or(default);
            weighted.extend(target.subset.clone().map(|subset| (service.clone(), subset)));
        }
    }
    weighted
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::resource::EndpointState::{self, Critical, Healthy};

    use super::*;

    fn endpoint(node: &str, subset: &str, state: EndpointState) -> Endpoint {
        Endpoint {
            instance: "orders-1".parse().unwrap(),
            node: node.parse().unwrap(),
            address: ([10, 0, 0, 1], 7443).into(),
            weight: 100,
            zone: None,
            subsets: vec![subset.parse().unwrap()],
            state,
            port: 80,
        }
    }

    #[test]
    fn only_the_last_usable_instance_is_a_loss() {
        let none = || CapacityLoss::Subsets(BTreeSet::new());
        let v1 = CapacityLoss::Subsets(BTreeSet::from(["v1".parse().unwrap()]));
        let cases = [
            ("another one serves", Healthy, ("v1", Healthy), none()),
            ("the other one is failing", Healthy, ("v1", Critical), CapacityLoss::Service),
            ("the other one is in another subset", Healthy, ("v2", Healthy), v1),
            ("already down", Critical, ("v1", Critical), none()),
        ];
        for (name, removed, (subset, other), want) in cases {
            let endpoints = [endpoint("a", "v1", removed), endpoint("b", subset, other)];
            assert_eq!(capacity_loss(&endpoints, |one| one.node.as_str() == "a"), want, "{name}");
        }
    }

    #[test]
    fn subsets_count_if_any_route_gives_them_weight() {
        let source = r#"[service.orders]
protocol = "http"
subset.v1.meta = { version = "1" }
subset.v2.meta = { version = "2" }
[[service.orders.route]]
to = [
    { subset = "v1", weight = 0 },
    { subset = "v2", weight = 1 },
    { service = "cart", subset = "v3", weight = 1 },
]
"#;
        let found = weighted_subsets(&[("a.toml".to_owned(), source.to_owned())]);
        let found: Vec<_> = found.iter().map(|(of, subset)| format!("{of}/{subset}")).collect();
        assert_eq!(found, ["cart/v3", "orders/v2"]);
    }
}
