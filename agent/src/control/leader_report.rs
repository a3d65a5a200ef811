//! Assembles the report that the agent sends to the leader every second.
//!
//! A report or its reply can be lost, but is never delivered twice. Nothing is sent while every
//! section is empty.

use std::sync::Arc;

use mesh_core::stream::{LeaderReply1, LeaderReport1};
use mesh_proxy::state::config_store::ConfigStore;

/// A feature that has a section in the report. Its methods run on the stream's task, so they must
/// not block.
pub(crate) trait ReportSource: Send + Sync {
    /// Sets the feature's section, if it has something to report.
    fn fill(&self, report: &mut LeaderReport1);

    /// Handles the leader's reply.
    fn on_reply(&self, _reply: &LeaderReply1) {}
}

/// Reports the counts for the gates of rollouts and of an unconfirmed policy version.
pub(crate) struct GateReporter(pub(crate) Arc<ConfigStore>);

impl ReportSource for GateReporter {
    fn fill(&self, report: &mut LeaderReport1) {
        report.rollouts = self.0.canaries().take_report();
    }
}

/// Returns the next report, unless it would be empty.
pub(super) fn collect(sources: &[Arc<dyn ReportSource>]) -> Option<LeaderReport1> {
    let mut report = LeaderReport1::default();
    for source in sources {
        source.fill(&mut report);
    }
    (report != LeaderReport1::default()).then_some(report)
}
