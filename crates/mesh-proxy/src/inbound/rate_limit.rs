//! Rate limiting for this host's services. Requests are counted after authorization, so that denied
//! callers use up no quota.

use std::borrow::Cow;
use std::collections::BTreeSet;

use mesh_core::access::{HttpRequest, counts};
use mesh_core::name::ServiceName;
use mesh_core::resource::{CompiledLimit, LimitKey, ServiceAccess, ServiceRoutes};
use mesh_core::route::{Found, RouteRequest, find};
use mesh_core::snapshot::ProxySnapshot;
use mesh_traffic::token_bucket::{Empty, WAIT_MAX_S};

use crate::connection::peer::Peer;
use crate::connection::tracker::Asked;
use crate::error::{Over, Refusal, Standing};
use crate::state::rate_limiter::Counts;
use crate::worker::Worker;

impl Standing {
    fn new(limit: &CompiledLimit, left: f64, seconds: f64) -> Self {
        let (name, rate) = (&limit.id.name, limit.rate);
        // Limit names contain nothing that needs escaping (RFC 9651 §3.3.3).
        Self {
            policy: format!("\"{name}\";q={};w={}", rate.count(), rate.seconds()),
            state: format!(
                "\"{name}\";r={};t={}",
                left as u64,
                seconds.min(WAIT_MAX_S).ceil() as u64
            ),
        }
    }
}

impl Worker {
    /// Charges a request that `access` allowed and that has an instance to go to. The request must
    /// be within every limit that applies to it. Returns `None` if none applies.
    pub(super) fn limit(
        &self, (snapshot, access): (&ProxySnapshot, Option<&ServiceAccess>), peer: &Peer,
        asked: Option<&Asked>,
    ) -> Result<Option<Standing>, Refusal> {
        match access {
            Some(access) if !access.limits.is_empty() => {
                let call = Call { proxy: self, snapshot, peer, asked };
                call.count(access)
            }
            Some(_) | None => Ok(None),
        }
    }
}

impl Worker {
    /// Refunds what `charge_rate_limits` charged. The application never saw the request, which may
    /// be retried on another instance and charged there.
    pub(super) fn uncount(
        &self, (snapshot, access): (&ProxySnapshot, Option<&ServiceAccess>), peer: &Peer,
        asked: Option<&Asked>,
    ) {
        let call = Call { proxy: self, snapshot, peer, asked };
        access.into_iter().for_each(|access| call.uncount(access));
    }
}

/// A request or connection to charge against rate limits.
struct Call<'a> {
    proxy: &'a Worker,
    snapshot: &'a ProxySnapshot,
    peer: &'a Peer,
    asked: Option<&'a Asked>,
}

impl Call<'_> {
    fn count(&self, access: &ServiceAccess) -> Result<Option<Standing>, Refusal> {
        let limiter = &self.proxy.shared.limiter;
        let headers = self.asked.map(Asked::headers).unwrap_or_default();
        let http = self.asked.map(|asked| asked.request(&headers));
        let mut taken: Vec<(&CompiledLimit, Counts)> = Vec::with_capacity(access.limits.len());
        for limit in access.limits.iter().filter(|limit| counts(limit, http.as_ref())) {
            let key = self.key(limit, http.as_ref());
            match limiter.take(limit, key, || self.hosts(&access.service)) {
                Ok(counts) => taken.push((limit, counts)),
                Err(empty) => {
                    // The request is rejected, so refund the other limits.
                    taken.iter().for_each(|(limit, counts)| limiter.give_back(limit, counts.key));
                    return Err(self.over(limit, empty));
                }
            }
        }
        let nearest = taken.iter().min_by(|(_, a), (_, b)| a.left.total_cmp(&b.left));
        Ok(nearest.map(|(limit, Counts { left, pace, .. })| {
            Standing::new(limit, *left, pace.until_next_token(*left))
        }))
    }

    fn uncount(&self, access: &ServiceAccess) {
        let headers = self.asked.map(Asked::headers).unwrap_or_default();
        let http = self.asked.map(|asked| asked.request(&headers));
        for limit in access.limits.iter().filter(|limit| counts(limit, http.as_ref())) {
            self.proxy.shared.limiter.give_back(limit, self.key(limit, http.as_ref()));
        }
    }

    fn over(&self, limit: &CompiledLimit, empty: Empty) -> Refusal {
        let (src, id) = (&self.peer.name, limit.id.to_string());
        self.proxy.recorder.metrics.limited(src, limit.id.service.as_str(), &id);
        let standing = Standing::new(limit, 0.0, empty.wait);
        let seconds = (empty.wait.ceil() as u64).max(1);
        Refusal::Over(Box::new(Over { limit: id, rate: limit.rate.to_string(), seconds, standing }))
    }

    /// Returns the key of the bucket that the request is charged to.
    fn key(&self, limit: &CompiledLimit, http: Option<&HttpRequest<'_>>) -> u64 {
        match limit.key.as_slice() {
            [] => 0,
            keys => {
                let parts = keys.iter().map(|key| self.part(&limit.id.service, key, http));
                self.proxy.shared.limiter.key(parts.collect::<Vec<_>>())
            }
        }
    }

    fn part<'b>(
        &'b self, service: &ServiceName, key: &'b LimitKey, http: Option<&HttpRequest<'_>>,
    ) -> Vec<Cow<'b, [u8]>> {
        match key {
            LimitKey::Identity => vec![self.peer.uri.as_bytes().into()],
            LimitKey::Route => {
                match self.snapshot.routes.get(service).map(|all| self.route(all, http)) {
                    Some(Found::Route(route)) => vec![route.index.to_be_bytes().to_vec().into()],
                    Some(Found::Default) | None => Vec::new(),
                }
            }
            LimitKey::Header(name) => {
                let values = self.asked.into_iter().flat_map(|asked| asked.fields.get_all(name));
                values.map(Cow::Borrowed).collect()
            }
        }
    }

    /// Returns the route that matches the request as it was received.
    fn route<'r>(&self, all: &'r ServiceRoutes, http: Option<&HttpRequest<'_>>) -> Found<'r> {
        let query = self.asked.and_then(|asked| asked.target.parts().1);
        let caller = self.peer.id();
        find(all, http.map(|http| RouteRequest { caller, http: *http, query }).as_ref())
    }

    /// Returns the number of hosts that run the service.
    fn hosts(&self, service: &ServiceName) -> usize {
        let endpoints = self.snapshot.endpoints.get(service);
        let nodes = endpoints.into_iter().flat_map(|of| &of.endpoints).map(|e| &e.node);
        nodes.collect::<BTreeSet<_>>().len()
    }
}
