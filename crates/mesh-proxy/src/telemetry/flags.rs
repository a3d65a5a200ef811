//! What policy did to calls besides sending them: marks in the access log, and counters.

use std::fmt;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use super::metrics::{Bounded, Labels, OTHER};

/// What was done to one call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Marks(u16);

impl Marks {
    /// It failed on purpose.
    pub(crate) const ABORT: Self = Self(1);
    /// It waited on purpose.
    pub(crate) const DELAY: Self = Self(1 << 1);
    /// It was slow on purpose.
    pub(crate) const BANDWIDTH: Self = Self(1 << 2);
    /// The caller's agent answered it: a redirect, an answer of policy, or leave for a page.
    pub(crate) const ANSWERED: Self = Self(1 << 3);
    /// Its path or host was rewritten.
    pub(crate) const REWRITTEN: Self = Self(1 << 4);
    /// A copy of it was made.
    pub(crate) const MIRRORED: Self = Self(1 << 5);
    /// It is such a copy.
    pub(crate) const COPY: Self = Self(1 << 6);

    /// It was sent again.
    pub(crate) const RETRIED: Self = Self(1 << 7);
    /// It was sent to another endpoint beside a slow one.
    pub(crate) const HEDGED: Self = Self(1 << 8);
    /// Endpoints of its service were left out when one was picked.
    pub(crate) const EJECTED: Self = Self(1 << 9);
    /// Policy had another answer than a refusal.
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

    /// Marks it with what `other` has too.
    pub(crate) fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Whether it has a mark of `other`.
    pub(crate) fn has(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    /// Itself, if there is any mark.
    pub(crate) fn some(self) -> Option<Self> {
        (self.0 != 0).then_some(self)
    }
}

/// Their names with commas between.
impl fmt::Display for Marks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = Self::NAMES.iter().filter(|(mark, _)| self.0 & mark.0 != 0);
        for (at, (_, name)) in names.enumerate() {
            let comma = if at > 0 { "," } else { "" };
            write!(f, "{comma}{name}")?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Fault {
    src: String,
    dst: String,
    /// The mark's name.
    fault: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Copy {
    src: String,
    dst: String,
    outcome: &'static str,
}

impl Labels for Fault {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

impl Labels for Copy {
    fn of_others(self) -> Self {
        Self { src: OTHER.to_owned(), ..self }
    }
}

/// The counters. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct SteeringMetrics {
    faults: Bounded<Fault, Counter>,
    mirrors: Bounded<Copy, Counter>,
}

impl SteeringMetrics {
    pub(crate) fn register(registry: &mut Registry) -> Self {
        let metrics = Self::default();
        let m = metrics.clone();
        registry.register("mesh_faults", "Calls that failed or were slowed on purpose", m.faults);
        registry.register("mesh_mirrors", "Copies of calls, by what became of them", m.mirrors);
        metrics
    }

    /// Counts a fault of a call from `src` to `dst`; `fault` is one mark.
    pub(crate) fn fault(&self, src: &str, dst: &str, fault: Marks) {
        let name = Marks::NAMES.iter().find(|(mark, _)| *mark == fault);
        let fault = name.map_or("", |(_, name)| name);
        self.faults.get(Fault { src: src.to_owned(), dst: dst.to_owned(), fault }).inc();
    }

    /// Counts a copy of a call of `src` that went to `dst`, or should have.
    pub(crate) fn mirror(&self, src: &str, dst: &str, outcome: &'static str) {
        self.mirrors.get(Copy { src: src.to_owned(), dst: dst.to_owned(), outcome }).inc();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_add_up_and_have_names() {
        let mut marks = Marks::default();
        assert_eq!(marks.some(), None);
        marks.add(Marks::MIRRORED);
        marks.add(Marks::DELAY);
        marks.add(Marks::DELAY);
        marks.add(Marks::FALLBACK);
        let names = marks.some().map(|marks| marks.to_string());
        assert_eq!(names.as_deref(), Some("delay,mirrored,fallback"));
    }
}
