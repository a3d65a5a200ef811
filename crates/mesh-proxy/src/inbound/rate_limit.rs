//! Rate limiting for this host's services. Requests are counted after authorization, so that denied
//! callers use up no quota.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use mesh_core::access::{HttpRequest, counts};
use mesh_core::name::ServiceName;
use mesh_core::resource::{CompiledLimit, LimitKey, ServiceAccess, ServiceRoutes};
use mesh_core::route::{RouteRequest, RouteSelection, find};
use mesh_core::snapshot::ProxySnapshot;
use mesh_traffic::token_bucket::{BucketEmpty, WAIT_MAX_S};

use crate::connection::peer::Peer;
use crate::connection::tracker::InboundRequest;
use crate::error::{RateLimitExceeded, RateLimitStatus, RequestError};
use crate::state::rate_limiter::LimitGrant;
use crate::worker::Worker;

impl RateLimitStatus {
    fn new(limit: &CompiledLimit, remaining: f64, seconds: f64) -> Self {
        let (name, rate) = (&limit.id.name, limit.rate);
        // Limit names contain nothing that needs escaping (RFC 9651 §3.3.3).
        Self {
            policy: format!("\"{name}\";q={};w={}", rate.count(), rate.seconds()),
            state: format!(
                "\"{name}\";r={};t={}",
                remaining as u64,
                seconds.min(WAIT_MAX_S).ceil() as u64
            ),
        }
    }
}

impl Worker {
    /// Charges a request that `access` allowed and that has an instance to go to. The request must
    /// be within every limit that applies to it. Returns `None` if none applies.
    pub(super) fn charge_rate_limits(
        &self, (snapshot, access): (&ProxySnapshot, Option<&ServiceAccess>), peer: &Peer,
        policy_view: Option<&InboundRequest>,
    ) -> Result<Option<RateLimitStatus>, RequestError> {
        match access {
            Some(access) if !access.limits.is_empty() => {
                let request = RateLimitRequest { worker: self, snapshot, peer, policy_view };
                request.charge(access)
            }
            Some(_) | None => Ok(None),
        }
    }
}

impl Worker {
    /// Refunds what `charge_rate_limits` charged. The application never saw the request, which may
    /// be retried on another instance and charged there.
    pub(super) fn refund_rate_limits(
        &self, (snapshot, access): (&ProxySnapshot, Option<&ServiceAccess>), peer: &Peer,
        policy_view: Option<&InboundRequest>,
    ) {
        let request = RateLimitRequest { worker: self, snapshot, peer, policy_view };
        access.into_iter().for_each(|access| request.refund(access));
    }
}

/// A request or connection to charge against rate limits.
struct RateLimitRequest<'a> {
    worker: &'a Worker,
    snapshot: &'a ProxySnapshot,
    peer: &'a Peer,
    policy_view: Option<&'a InboundRequest>,
}

impl RateLimitRequest<'_> {
    fn charge(&self, access: &ServiceAccess) -> Result<Option<RateLimitStatus>, RequestError> {
        let limiter = &self.worker.shared.limiter;
        let headers = self.policy_view.map(InboundRequest::headers).unwrap_or_default();
        let http = self.policy_view.map(|policy_view| policy_view.request(&headers));
        let mut grants: Vec<(&CompiledLimit, LimitGrant)> = Vec::with_capacity(access.limits.len());
        for limit in access.limits.iter().filter(|limit| counts(limit, http.as_ref())) {
            let key = self.key(limit, http.as_ref());
            match limiter.take(limit, key, || self.host_count(&access.service)) {
                Ok(grant) => grants.push((limit, grant)),
                Err(empty) => {
                    // The request is rejected, so refund the other limits.
                    grants.iter().for_each(|(limit, grant)| limiter.refund(limit, grant.key));
                    return Err(self.exceeded(limit, empty));
                }
            }
        }
        let nearest = grants.iter().min_by(|(_, a), (_, b)| a.remaining.total_cmp(&b.remaining));
        Ok(nearest.map(|(limit, LimitGrant { remaining, bucket_config: pace, .. })| {
            RateLimitStatus::new(limit, *remaining, pace.until_next_token(*remaining))
        }))
    }

    fn refund(&self, access: &ServiceAccess) {
        let headers = self.policy_view.map(InboundRequest::headers).unwrap_or_default();
        let http = self.policy_view.map(|policy_view| policy_view.request(&headers));
        for limit in access.limits.iter().filter(|limit| counts(limit, http.as_ref())) {
            self.worker.shared.limiter.refund(limit, self.key(limit, http.as_ref()));
        }
    }

    fn exceeded(&self, limit: &CompiledLimit, empty: BucketEmpty) -> RequestError {
        let (src, id) = (&self.peer.name, limit.id.to_string());
        self.worker.recorder.metrics.limited(src, limit.id.service.as_str(), &id);
        let status = RateLimitStatus::new(limit, 0.0, empty.wait);
        let seconds = (empty.wait.ceil() as u64).max(1);
        RequestError::RateLimited(Box::new(RateLimitExceeded {
            limit: id,
            rate: limit.rate.to_string(),
            retry_after_secs: seconds,
            status,
        }))
    }

    /// Returns the key of the bucket that the request is charged to.
    fn key(&self, limit: &CompiledLimit, http: Option<&HttpRequest<'_>>) -> u64 {
        match limit.key.as_slice() {
            [] => 0,
            keys => {
                let parts = keys.iter().map(|key| self.key_part(&limit.id.service, key, http));
                self.worker.shared.limiter.key(parts.collect::<Vec<_>>())
            }
        }
    }

    fn key_part<'b>(
        &'b self, service: &ServiceName, key: &'b LimitKey, http: Option<&HttpRequest<'_>>,
    ) -> Vec<Cow<'b, [u8]>> {
        let user = self.policy_view.and_then(InboundRequest::end_user);
        match key {
            // A subject is unique only within its source.
            LimitKey::User => user.map_or_else(Vec::new, |user| {
                let source = user.sources.first().map_or("", |source| source.as_str());
                vec![source.as_bytes().into(), user.subject.as_bytes().into()]
            }),
            LimitKey::Claim(name) => {
                let values = user.and_then(|user| user.claims.get(name));
                let sorted: BTreeSet<&String> = values.into_iter().flatten().collect();
                sorted.into_iter().map(|value| value.as_bytes().into()).collect()
            }
            LimitKey::Client => match self.policy_view.and_then(|view| view.context().client) {
                Some(IpAddr::V4(address)) => vec![address.octets().to_vec().into()],
                // One IPv6 client can use any address of its /64 network.
                Some(IpAddr::V6(address)) => vec![address.octets()[..8].to_vec().into()],
                None => Vec::new(),
            },
            LimitKey::Identity => vec![self.peer.uri.as_bytes().into()],
            LimitKey::Route => {
                match self.snapshot.routes.get(service).map(|all| self.route(all, http)) {
                    Some(RouteSelection::Route(route)) => {
                        vec![route.index.to_be_bytes().to_vec().into()]
                    }
                    Some(RouteSelection::Default) | None => Vec::new(),
                }
            }
            LimitKey::Header(name) => {
                let values = self
                    .policy_view
                    .into_iter()
                    .flat_map(|policy_view| policy_view.fields.get_all(name));
                values.map(Cow::Borrowed).collect()
            }
        }
    }

    /// Returns the route that matches the request as it was received.
    fn route<'r>(
        &self, routes: &'r ServiceRoutes, http: Option<&HttpRequest<'_>>,
    ) -> RouteSelection<'r> {
        let query = self.policy_view.and_then(|policy_view| policy_view.target.parts().1);
        let caller = self.peer.id();
        find(routes, http.map(|http| RouteRequest { caller, http: *http, query }).as_ref())
    }

    /// Returns the number of hosts that run the service.
    fn host_count(&self, service: &ServiceName) -> usize {
        let endpoints = self.snapshot.endpoints.get(service);
        let nodes = endpoints.into_iter().flat_map(|of| &of.endpoints).map(|e| &e.node);
        nodes.collect::<BTreeSet<_>>().len()
    }
}
