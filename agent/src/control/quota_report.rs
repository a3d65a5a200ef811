//! The quota section of the report to the leader.

use mesh_core::stream::{LeaderReply1, LeaderReport1};

use super::leader_report::ReportSource;
use crate::usage::HostUsage;

impl ReportSource for HostUsage {
    fn fill(&self, report: &mut LeaderReport1) {
        self.fill_report(report);
    }

    fn on_reply(&self, reply: &LeaderReply1) {
        self.apply_reply(reply);
    }
}
