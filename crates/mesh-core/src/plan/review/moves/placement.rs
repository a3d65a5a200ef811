//! Divides the requests of a route among instances, as callers' agents would under one policy.

use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use crate::compile;
use crate::identity::SpiffeId;
use crate::name::{InstanceId, NodeName, ServiceName, SubsetName};
use crate::plan::decider::{Action, Decider, Forwarding, WHOLE_SHARE};
use crate::policy::{Percent, Rollout};
use crate::recording::RequestKind;
use crate::resource::Endpoint;
use crate::state::ClusterState;

/// An instance, or a whole service that is external or imported.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Destination {
    pub(super) service: ServiceName,
    pub(super) instance: Option<(NodeName, InstanceId)>,
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.instance {
            Some((node, instance)) => write!(f, "instance {node}/{instance}"),
            None => write!(f, "{}", self.service),
        }
    }
}

pub(super) type Shares = BTreeMap<Destination, f64>;

pub(super) struct Placer<'a> {
    state: &'a ClusterState,
    /// Has the steps of the rollouts.
    live: &'a ClusterState,
    is_site: bool,
    endpoints: BTreeMap<ServiceName, Vec<Endpoint>>,
    routes: BTreeMap<ServiceName, Option<Rc<Decider>>>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(state: &'a ClusterState, live: &'a ClusterState, is_site: bool) -> Self {
        Self { state, live, is_site, endpoints: BTreeMap::new(), routes: BTreeMap::new() }
    }

    pub(super) fn endpoints(&mut self, service: &ServiceName) -> &[Endpoint] {
        let compile = || compile::endpoints(self.state, service).endpoints;
        self.endpoints.entry(service.clone()).or_insert_with(compile)
    }

    /// Returns where `route` sends the requests that its destinations see as `kind`.
    pub(super) fn place(
        &mut self, route: &Forwarding, caller: &SpiffeId, kind: &RequestKind,
    ) -> Shares {
        let mut shares = Shares::new();
        for (service, subset, share) in backends(route) {
            // A site passes requests on to the routes of their service.
            let next =
                (self.is_site && subset.is_none()).then(|| self.routes_of(service)).flatten();
            let last = next.as_ref().and_then(|next| next.for_caller(caller).branches(kind).pop());
            if let Some(Action::Route(inner)) = last.map(|branch| &branch.effect.action) {
                backends(inner).for_each(|(to, subset, part)| {
                    self.spread(to, subset, share * part, &mut shares)
                });
            } else {
                self.spread(service, subset, share, &mut shares);
            }
        }
        shares
    }

    fn routes_of(&mut self, service: &ServiceName) -> Option<Rc<Decider>> {
        let compile = || Decider::for_routes(self.state, service).map(Rc::new);
        self.routes.entry(service.clone()).or_insert_with(compile).clone()
    }

    fn spread(
        &mut self, service: &ServiceName, subset: Option<&SubsetName>, share: f64,
        shares: &mut Shares,
    ) {
        // What a canary gets is judged by its rollout.
        let rollout = self
            .state
            .tables_of::<Rollout>(service)
            .find(|table| subset.is_none_or(|subset| *subset == table.from));
        let serving = rollout.map(|table| match self.live.rollouts().get(service) {
            Some(record) if record.spec.to == table.to && record.share() == Percent::ALL => {
                table.to.clone()
            }
            Some(_) | None => table.from.clone(),
        });
        let (subset, all) = (serving.as_ref().or(subset), self.endpoints(service));
        let members = all.iter().filter(|to| {
            to.state.usable() && subset.is_none_or(|subset| to.subsets.contains(subset))
        });
        let members = members.map(|to| Some((to.node.clone(), to.instance.clone())));
        let members = Vec::from_iter(members.chain(all.is_empty().then_some(None)));
        let part = share / members.len() as f64;
        for instance in members {
            *shares.entry(Destination { service: service.clone(), instance }).or_default() += part;
        }
    }
}

fn backends(route: &Forwarding) -> impl Iterator<Item = (&ServiceName, Option<&SubsetName>, f64)> {
    let used = route.backends.iter().filter(|_| route.actions.answer.is_none());
    used.map(|(service, subset, share)| {
        (service, subset.as_ref(), *share as f64 / WHOLE_SHARE as f64)
    })
}
