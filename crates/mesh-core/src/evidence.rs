//! What callers observe of whole exchanges, and the one test by which it is judged.
//!
//! An *exchange* is one attempt of an HTTP or gRPC request, or one turn of a TCP connection: bytes
//! from the caller, and then the first byte from the callee. Callers' agents count them in
//! [`Sample`]s. `compare` says whether one sample is worse than another. A [`Monitor`] applies that
//! to every edge, route and instance, and finds the symptoms from which `diagnosis` infers causes.

mod baselines;
mod cells;
mod compare;
mod digest;
mod facts;
mod monitor;
mod outcome;
mod pace;
mod peaks;
mod readings;
mod sample;
mod symptom;
mod track;

pub use baselines::Baselines;
pub(crate) use cells::{Cell, Places};
pub(crate) use compare::{
    Bound, Measure, Tolerance, bounds, evidence, excess_evidence, highest_plausible_share,
    threshold,
};
pub use digest::ReportDigest;
pub(crate) use facts::{Fact, FactKind};
pub use monitor::{InstanceSamples, Monitor};
pub use outcome::{AttemptOutcome, OutcomeCount};
pub use peaks::ConnectionPeaks;
pub use readings::{HostReadings, InstanceReadings, LinkReadings, Pressure};
pub use sample::{ExchangeReport, InstanceSample, RouteSample, Sample};
pub use symptom::Symptoms;
pub(crate) use symptom::{Call, Change, Symptom, format_share, format_time};

#[cfg(test)]
pub(crate) mod simulation;
