//! Judges an injected delay by the timeouts of everything that waits for the delayed requests.

use std::collections::BTreeSet;

use super::Review;
use super::routes::with_default;
use crate::api::PlanVerdict;
use crate::compile::site_routes;
use crate::name::ServiceName;
use crate::plan::judge::{self, Judgement};
use crate::plan::observed::Traffic;
use crate::policy::OptionsByRoute;
use crate::recording::{DecisionStage, RecordTarget};
use crate::resource::CompiledRoute;
use crate::tomltext::format_duration;

/// Applications have timeouts of their own, but rarely under this many milliseconds.
const APPLICATION_TIMEOUT_MS: u64 = 1_000;

impl Review<'_> {
    /// Judges a further `delay_ms` for the `traffic` of `target`.
    pub(super) fn delay(
        &self, target: &RecordTarget, traffic: &Traffic, delay_ms: u64,
    ) -> Judgement {
        let mut pending =
            Vec::from_iter((target.stage == DecisionStage::Route).then(|| target.service.clone()));
        let mut visited = BTreeSet::from_iter(pending.clone());
        while let Some(service) = pending.pop() {
            let is_caller = service != target.service;
            let own = is_caller
                .then(|| self.seen.traffic(&self.check_service(String::new(), &service).requests));
            let waiting = own.as_ref().filter(|own| own.latency.calls() > 0).unwrap_or(traffic);
            for (owner, timeout_ms) in self
                .timeouts(&service, is_caller)
                .into_iter()
                .filter(|_| waiting.latency.calls() > 0)
            {
                // Slower requests are on a route with a longer timeout.
                let slower = waiting.latency.at_least(timeout_ms * 1000) as f64
                    / waiting.latency.calls() as f64;
                if judge::timeout(waiting, timeout_ms.saturating_sub(delay_ms), slower).is_some() {
                    let limit = format_duration(timeout_ms);
                    return Some((
                        PlanVerdict::MayBreak,
                        format!("{owner} waits for these requests, and times out after {limit}"),
                    ));
                }
            }
            pending.extend(
                self.seen
                    .callers_of(&service)
                    .into_iter()
                    .filter(|caller| visited.insert(caller.clone())),
            );
        }
        judge::unknown("the callers' own timeouts are not known")
            .filter(|_| delay_ms >= APPLICATION_TIMEOUT_MS)
    }

    /// Returns the timeouts of the sites in front of `service`, and its own if it `is_caller`.
    fn timeouts(&self, service: &ServiceName, is_caller: bool) -> Vec<(String, u64)> {
        let own = self
            .after
            .routes(service)
            .filter(|routes| is_caller && routes.protocol.unwrap_or_default().is_http());
        let own = own.map(|routes| {
            (
                format!("service {service}"),
                with_default(self.after, (&routes, Some(service), &OptionsByRoute::new())),
            )
        });
        let sites = self.after.sites().filter(|site| site.destinations().any(|to| to == service));
        let sites = sites.filter_map(|site| {
            Some((format!("site {}", site.name), site_routes(self.after.view(), site)?.routes))
        });
        let shortest = |(owner, routes): (String, Vec<CompiledRoute>)| {
            let used = routes
                .iter()
                .filter(|route| route.backends.iter().any(|to| to.service == *service));
            Some((
                owner,
                used.map(|route| route.resilience.per_try_timeout_ms.unwrap_or(route.timeout_ms))
                    .min()?,
            ))
        };
        own.into_iter().chain(sites).filter_map(shortest).collect()
    }
}
