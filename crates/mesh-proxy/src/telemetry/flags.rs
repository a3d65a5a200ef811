//! Flags and counters for what policy did to a request besides forwarding it. The flags appear in
//! the access log.

use std::fmt;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::metrics::{BoundedFamily, CallerLabels, OTHER};

/// The set of policy actions applied to one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestFlags(u16);

impl RequestFlags {
    /// Fault injection aborted the request.
    pub(crate) const ABORT: Self = Self(1);
    /// Fault injection delayed the request.
    pub(crate) const DELAY: Self = Self(1 << 1);
    /// Fault injection throttled the request.
    pub(crate) const BANDWIDTH: Self = Self(1 << 2);
    /// The caller's agent responded itself, with a redirect, a direct response or a CORS preflight
    /// response.
    pub(crate) const ANSWERED: Self = Self(1 << 3);
    /// The path or host was rewritten.
    pub(crate) const REWRITTEN: Self = Self(1 << 4);
    /// The request was mirrored.
    pub(crate) const MIRRORED: Self = Self(1 << 5);
    /// The request is the mirrored copy of another.
    pub(crate) const COPY: Self = Self(1 << 6);

    /// The request was retried.
    pub(crate) const RETRIED: Self = Self(1 << 7);
    /// A hedged attempt was sent to another endpoint.
    pub(crate) const HEDGED: Self = Self(1 << 8);
    /// Some endpoints of the service were ejected when one was picked.
    pub(crate) const EJECTED: Self = Self(1 << 9);
    /// A fallback response replaced a proxy error.
    pub(crate) const FALLBACK: Self = Self(1 << 10);

    const NAMES: [(Self, &str); 11] = [
        (Self::ABORT, "abort"),
        (Self::DELAY, "delay"),
        (Self::BANDWIDTH, "bandwidth"),
        (Self::ANSWERED, "answered"),
        (Self::REWRITTEN, "rewritten"),
        (Self::MIRRORED, "mirrored"),
        (Self::COPY, "copy"),
        (Self::RETRIED, "retried"),
        (Self::HEDGED, "hedged"),
        (Self::EJECTED, "ejected"),
        (Self::FALLBACK, "fallback"),
    ];

    /// Adds the flags in `other`.
    pub(crate) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Returns whether any flag in `other` is set.
    pub(crate) fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Returns `self` if any flag is set.
    pub(crate) fn non_empty(self) -> Option<Self> {
        (self.0 != 0).then_some(self)
    }
}

/// Formats the flags as a comma-separated list of names.
impl fmt::Display for RequestFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Self::NAMES.iter().filter(|(flag, _)| self.0 & flag.0 != 0);
        for (at, (_, name)) in names.enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{name}")?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FaultLabels {
    src: String,
    dst: String,
    /// The name of the flag.
    fault: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct MirrorLabels {
    src: String,
    dst: String,
    outcome: &'static str,
}

impl CallerLabels for FaultLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl CallerLabels for MirrorLabels {
    fn into_overflow(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

/// Counters for fault injection and mirroring. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RouteActionMetrics {
    faults: BoundedFamily<FaultLabels, Counter>,
    mirrors: BoundedFamily<MirrorLabels, Counter>,
}

impl RouteActionMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register(
            "mesh_faults",
            "Requests aborted, delayed or throttled by fault injection",
            m.faults,
        );
        registry.register("mesh_mirrors", "Mirrored requests, by outcome", m.mirrors);
        metrics
    }

    /// Counts a fault injected into a request from `src` to `dst`. `fault` must be a single flag.
    pub(crate) fn fault(&self, src: &str, dst: &str, fault: RequestFlags) {
        let name = RequestFlags::NAMES.iter().find(|(flag, _)| *flag == fault);
        let fault = name.map_or("", |(_, name)| name);
        self.faults.get(FaultLabels { src: src.to_owned(), dst: dst.to_owned(), fault }).inc();
    }

    /// Counts a mirrored request from `src` that was sent, or was meant to be sent, to `dst`.
    pub(crate) fn mirror(&self, src: &str, dst: &str, outcome: &'static str) {
        self.mirrors.get(MirrorLabels { src: src.to_owned(), dst: dst.to_owned(), outcome }).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_combine_and_format_as_names() {
        let mut marks = RequestFlags::default();
        assert_eq!(marks.non_empty(), None);
        marks.add(RequestFlags::MIRRORED);
        marks.add(RequestFlags::DELAY);
        marks.add(RequestFlags::DELAY);
        marks.add(RequestFlags::FALLBACK);
        let names = marks.non_empty().map(|marks| marks.to_string());
        assert_eq!(names.as_deref(), Some("delay,mirrored,fallback"));
    }
}
