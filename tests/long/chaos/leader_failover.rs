//! Kills the leader repeatedly and measures the time until writes succeed again.

use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use mesh_core::api::ApplyRequest;
use mesh_net::client::{ClientBuilder, Trust};
use mesh_net::telemetry::Chain;
use mesh_net::token::Secret;

use super::plan::Plan;
use super::{Chaos, Options, RECOVERY_TIMEOUT, under_load};
use crate::long::Outcome;
use crate::long::scale::stats::latency_summary;
use crate::within;

/// The interval between write attempts.
const TRY_EVERY: Duration = Duration::from_millis(20);

/// Kills the leader every 5 to 15 s, and restarts it as soon as a write has succeeded.
pub(super) fn run(options: &Options) -> Outcome {
    let mut times = Vec::new();
    let mut outcome = under_load(options, |chaos| {
        let mut plan = Plan::new(options.seed, options.longest, options.faults);
        let end = Instant::now() + options.length;
        while Instant::now() < end {
            let next = Instant::now() + plan.leader_kill_interval();
            match chaos.kill_leader(times.len()) {
                Ok(time) => times.push(time),
                Err(error) => chaos.failures.push(error),
            }
            sleep(next.saturating_duration_since(Instant::now()));
        }
        chaos.converges("killing the last leader");
    });
    outcome.figures["written_again"] = latency_summary(times);
    outcome
}

impl Chaos {
    /// Kills the leader and returns the time until the next successful write.
    fn kill_leader(&mut self, number: usize) -> Result<Duration, String> {
        let leader =
            within(RECOVERY_TIMEOUT, || self.world.leader()).ok_or("there is no leader")?;
        let mesh = &self.world.mesh;
        let writer = Writer {
            servers: mesh.server_names().iter().map(|name| mesh.server(name).api()).collect(),
            token: mesh.admin_token(),
            text: format!("# {number}"),
        };
        let (front, killed) = (self.world.front(), Instant::now());
        self.world.mesh.server_mut(&leader).kill();
        let written = front.run(|| writer.write(killed));
        self.world.mesh.server_mut(&leader).start();
        let at = self.world.elapsed().as_secs_f64();
        self.world.say(&format!("{leader} was killed; a write succeeded after {written:?}"));
        written.map_err(|error| {
            format!("no write succeeded by {at:.1} s after {leader} was killed: {error}")
        })
    }
}

/// A client that writes one policy file.
struct Writer {
    servers: Vec<String>,
    token: PathBuf,
    text: String,
}

impl Writer {
    /// Retries until the write succeeds, and returns the time since `killed`.
    fn write(self, killed: Instant) -> Result<Duration, String> {
        let ca = std::fs::read_to_string(self.token.with_file_name("ca.pem")).expect("ca.pem");
        let request = ApplyRequest {
            expected: None,
            files: vec![("leaders.toml".to_owned(), self.text)],
            prune: false,
            dry_run: false,
            message: String::new(),
            confirm_seconds: None,
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_all().build().expect("a runtime").block_on(async {
            let client = ClientBuilder::new(self.servers)
                .trust(Trust::Pem(ca))
                .token(Secret::from_file(&self.token).expect("the admin token"))
                .call_timeout(Duration::from_secs(5))
                .build()
                .expect("a client");
            loop {
                match client.apply_policy(&request).await {
                    Ok(_) => return Ok(killed.elapsed()),
                    Err(error) if killed.elapsed() > RECOVERY_TIMEOUT => {
                        return Err(Chain(&error).to_string());
                    }
                    Err(_) => tokio::time::sleep(TRY_EVERY).await,
                }
            }
        })
    }
}
