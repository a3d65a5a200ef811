//! Adoption of a running fleet: what hosts observe, the proposal that follows from it, and the
//! plan that each host then carries out. Decision 0028 has the design.

mod files;
mod observations;
mod plan;
mod proposal;
mod schedules;
mod status;

pub use files::{ProposalFileError, audit_services, parse_hosts_file};
pub use observations::{Observations, Owner, Seen};
pub use plan::{AdoptedInstance, AdoptionChange, HostAdoption, HostPlan};
pub(crate) use proposal::some_of;
pub use proposal::{CoverageGap, FleetProposal, GapKind, ProposedRule, ProposedService, propose};
pub use schedules::cron_entries;
pub use status::{
    AdoptingHost, AdoptionProgress, AdoptionReport, CallEvent, CallEventKind, CallEvents,
    FleetAdoption, IpFilter,
};

/// The file in `/etc/mesh` by which root lets a host be observed and adopted. It has no contents.
pub const OPT_IN_FILE: &str = "adopt";
