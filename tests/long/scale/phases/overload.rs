//! Reports of traffic: what they cost, and what the servers do with more than they can serve.

use std::time::{Duration, Instant};

use mesh_core::evidence::ExchangeReport;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Phases, cpu_between};
use crate::cpu_limit::CpuLimit;
use crate::long::scale::stats::{millis, round};

const PERIOD: Duration = Duration::from_millis(ExchangeReport::EVERY_MS);
/// The load, as a multiple of what the servers can serve.
const OVERLOAD: f64 = 5.0;
/// The cost of a report is measured at the rate of this many agents, which overloads no server.
const PROBED_AGENTS: usize = 100;
const OVERLOAD_FOR: Duration = Duration::from_secs(30);
const WRITE_EVERY: Duration = Duration::from_secs(2);
/// What a server may grow by under overload, besides doubling, in KiB.
const GROWTH_KIB: u64 = 100 << 10;
const RECOVERY_MAX: Duration = Duration::from_secs(120);

impl Phases<'_> {
    /// Measures the cost of a busy fleet's reports.
    pub(super) async fn reports(&mut self) {
        let (cores, [shed, taken]) = self.cost_at(PERIOD).await;
        let usage = self.usage();
        let figure = json!({
            "taken": taken,
            "shed": shed,
            "cores_per_server": (cores * 1e3).round() / 1e3,
            "servers_cpu_us_per_agent_s": self.per_agent(cores * usage.len() as f64 * 1e6),
            "servers_rss_kib": usage.iter().map(|usage| usage.rss_kib).collect::<Vec<_>>(),
        });
        self.figures.insert("reports".to_owned(), figure);
        if taken == 0 {
            self.failures.push(format!("the servers took none of {shed} reports"));
        }
    }

    /// Returns the mean cores of a server while each agent reports at `interval`, and the reports
    /// that were shed and taken.
    async fn cost_at(&self, interval: Duration) -> (f64, [usize; 2]) {
        let _reporting = self.start_reports(interval);
        sleep(self.options.idle.min(4 * PERIOD)).await;
        self.take_report_counts();
        let (before, began) = (self.usage(), Instant::now());
        sleep(PERIOD * self.options.idle.div_duration_f64(PERIOD).ceil() as u32).await;
        let cores = cpu_between(&before, &self.usage()) / began.elapsed().as_secs_f64() / 1e3;
        (cores / before.len() as f64, self.take_report_counts())
    }

    /// Limits each server to a part of a core, and sends five times the reports that it can serve.
    /// Halfway through, all agents reconnect too.
    pub(super) async fn overload(&mut self, cores: f64) -> Result<(), String> {
        let (idle, _) = self.cost_at(Duration::from_secs(86_400)).await;
        let light = PERIOD * self.options.agents.div_ceil(PROBED_AGENTS) as u32;
        let of_reports = (self.cost_at(light).await.0 - idle).max(0.001);
        let interval = light.mul_f64(of_reports / (OVERLOAD * cores));
        let (term, before) = (self.term(), self.usage());
        let _limits = self.limit_servers(cores)?;
        let reporting = self.start_reports(interval);
        let (mut writes, mut peak_kib) = (Vec::new(), vec![0; before.len()]);
        for has_reconnected in [false, true] {
            self.fleet.agents.iter().filter(|_| has_reconnected).for_each(|it| it.lose_stream());
            let end = Instant::now() + OVERLOAD_FOR;
            while Instant::now() < end {
                writes.push(self.apply_rules(0..1).await.map(|it| it.revision));
                for (peak, usage) in peak_kib.iter_mut().zip(self.usage()) {
                    *peak = usage.rss_kib.max(*peak);
                }
                sleep(WRITE_EVERY).await;
            }
        }
        drop(reporting);
        let (ended, [shed, taken]) = (Instant::now(), self.take_report_counts());
        self.until_in_sync(ended).await?;
        self.until_reports_are_taken(interval.mul_f64(5.0 * OVERLOAD)).await?;
        let acknowledged = Vec::from_iter(writes.iter().flatten());
        let (status, later_term) = (self.mesh.json(&["status"]), self.term());
        let versions = self.mesh.json(&["policy", "log", "--count", "1000"]).to_string();
        let is_bounded =
            |(peak, usage): (&u64, &super::Usage)| *peak <= 2 * usage.rss_kib + GROWTH_KIB;
        let checks = [
            (term.is_some() && term == later_term, format!("term {later_term:?} follows {term:?}")),
            (2 * acknowledged.len() > writes.len(), format!("most writes failed: {writes:?}")),
            (
                acknowledged.iter().all(|it| versions.contains(&format!("\"{it}\""))),
                format!("not all of {acknowledged:?} are in {versions}"),
            ),
            (peak_kib.iter().zip(&before).all(is_bounded), format!("memory: {peak_kib:?} KiB")),
            (
                status["problems"].to_string().contains("is overloaded"),
                format!("status shows no gap: {}", status["problems"]),
            ),
        ];
        let failed = checks.into_iter().filter(|(is_met, _)| !is_met);
        self.failures.extend(failed.map(|(_, text)| format!("under overload, {text}")));
        let figure = json!({
            "cores_per_server": cores,
            "times_the_usual_reports": round(PERIOD.div_duration_f64(interval)),
            "taken": taken,
            "shed": shed,
            "writes": writes.len(),
            "writes_acknowledged": acknowledged.len(),
            "servers_peak_rss_kib": peak_kib,
            "recovered_ms": millis(ended.elapsed()),
        });
        self.figures.insert("overload".to_owned(), figure);
        Ok(())
    }

    fn limit_servers(&self, cores: f64) -> Result<Vec<CpuLimit>, String> {
        let names = self.mesh.server_names();
        let processes = names.iter().filter_map(|name| self.mesh.server(name).process.as_ref());
        let limits = processes.map(|process| CpuLimit::new(process.pid(), cores));
        limits.collect::<Result<_, _>>().map_err(|error| format!("no limit on the CPU: {error}"))
    }

    /// Waits until the servers take all reports that come at `interval`.
    async fn until_reports_are_taken(&self, interval: Duration) -> Result<(), String> {
        let (_reporting, end) = (self.start_reports(interval), self.deadline_within(RECOVERY_MAX));
        loop {
            sleep(PERIOD).await;
            match self.take_report_counts() {
                [0, taken] if taken > 0 => return Ok(()),
                counts if Instant::now() >= end => {
                    return Err(format!("shed and taken: {counts:?}"));
                }
                _ => {}
            }
        }
    }

    /// The reports end when the result is dropped.
    fn start_reports(&self, interval: Duration) -> JoinSet<()> {
        let agents = self.fleet.agents.iter().cloned();
        agents.map(|agent| async move { agent.report(interval).await }).collect()
    }

    /// Returns the reports that were shed, and those that were taken, since the last call.
    fn take_report_counts(&self) -> [usize; 2] {
        let counts = self.fleet.agents.iter().map(|it| std::mem::take(&mut it.seen().reports));
        counts.fold([0; 2], |sum, one| [sum[0] + one[0], sum[1] + one[1]])
    }
}
