//! The reports of a busy host: 13 routes to each upstream, and 10 instances of each.

use std::sync::atomic::Ordering;
use std::time::Duration;

use mesh_core::api_routes::route;
use mesh_core::evidence::{ExchangeReport, HostReadings, LinkReadings, Sample};
use mesh_core::flow::{Class, FlowKey, FlowReport1, Sums, Verdict, Wire};
use mesh_net::clock;
use tokio::time::{Instant, sleep_until, timeout};

use super::Agent;

const ROUTES: usize = 13;
const INSTANCES: usize = 10;
const CALLS: u64 = 20;
const SEND_MAX: Duration = Duration::from_millis(ExchangeReport::EVERY_MS);

fn sample() -> Sample {
    let mut sample = Sample::default();
    for call in 0..CALLS {
        sample.time.record(2_000 + 500 * call);
    }
    (sample.count, sample.time_us, sample.received) = (CALLS, 135_000, 40_000);
    sample
}

impl Agent {
    /// Sends reports at `interval` until dropped. Like an agent of 0.1.3, it does not slow down
    /// when a server sheds them.
    pub(in crate::long::scale) async fn report(&self, interval: Duration) {
        let exchanges = self.exchanges();
        let mut due = Instant::now() + interval * mesh_agent::backoff::random_permille() / 1000;
        loop {
            sleep_until(due).await;
            due = (due + interval).max(Instant::now());
            self.flows_due.notify_one();
            let sent = self.client.route::<route::ReportExchanges>().send(&exchanges);
            let is_taken = matches!(timeout(SEND_MAX, sent).await, Ok(Ok(_)));
            self.seen().reports[usize::from(is_taken)] += 1;
        }
    }

    fn exchanges(&self) -> ExchangeReport {
        let (mut report, mut readings) = (ExchangeReport::default(), HostReadings::default());
        let (config, caller) = (self.live.load(), self.plan.service.to_string());
        for service in &self.plan.upstreams {
            for route in (0..ROUTES).map(|number| format!("GET /route-{number}/*")) {
                report.push_route(caller.clone(), service.clone(), route, sample());
            }
            let endpoints = config.endpoints.get(service).into_iter().flat_map(|it| &it.endpoints);
            for endpoint in endpoints.take(INSTANCES) {
                let (node, id) = (endpoint.node.clone(), endpoint.instance.clone());
                let mut link = LinkReadings::new(node.clone());
                (link.segments, link.rtt_us) = (100, 300);
                readings.links.push(link);
                report.push_instance(service.clone(), node, id, sample());
            }
        }
        report.readings = Some(readings);
        report
    }

    /// Returns the flows of one period, unless too many reports wait for their acknowledgement.
    pub(super) fn flows(&self) -> Option<FlowReport1> {
        let number = self.flows_sent.load(Ordering::Relaxed) + 1;
        (number <= self.flows_taken.load(Ordering::Relaxed) + 4).then_some(())?;
        self.flows_sent.store(number, Ordering::Relaxed);
        let sums = Sums { calls: CALLS, latency: sample().time, ..Sums::default() };
        let routes = self.plan.upstreams.iter().flat_map(|it| (0..ROUTES).map(move |at| (it, at)));
        let flows = routes.map(|(service, route)| {
            let key = FlowKey {
                src: self.plan.service.to_string(),
                dst: service.to_string(),
                method: "GET".to_owned(),
                template: format!("/route-{route}/*"),
                verdict: Verdict::Allowed,
                rule: format!("allow.{service}/callers"),
                class: Class::Success,
                flags: String::new(),
                wire: Wire::Mtls,
            };
            (key, sums.clone())
        });
        let (flows, gaps) = (flows.collect(), Vec::new());
        Some(FlowReport1 { process: 1, number, at: clock::now(), flows, gaps })
    }
}
