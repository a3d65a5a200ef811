//! Flows: who called whom, how, and what came of it, in sums.
//!
//! No call stands alone in them, and no query, header or body is ever a part of one. Agents count
//! and report; servers add up. Both keep their bounds: what is rare is summed up as [`OTHER`], so that
//! nothing is missing from the sums.

mod latency;
mod report;
mod template;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use latency::Latency;
pub use report::{FlowReport1, FlowsTaken1, Gap};
use serde::{Deserialize, Serialize};
pub use template::template;
pub use traffic::Traffic;

use crate::limits::{FLOW_NAME_BYTES_MAX, FLOW_PATH_BYTES_MAX};

/// Stands for whatever was too rare to be told apart.
pub const OTHER: &str = "other";

/// The code in `flags` of calls whose caller left before they were answered.
pub const CALLER_GONE: &str = "caller_gone";

/// What calls of one flow have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowKey"))]
pub struct FlowKey {
    /// Who called: a service, `node:NAME`, `unknown`, or [`OTHER`].
    pub src: String,
    /// Whom: a service, `unknown`, or [`OTHER`].
    pub dst: String,
    /// The HTTP method, or [`OTHER`]; empty for a connection.
    pub method: String,
    /// The path's [`template()`], or [`OTHER`]; empty for a connection. Agents and files of before call it
    /// `path`.
    #[serde(alias = "path")]
    pub template: String,
    /// Whether it might pass.
    pub verdict: Verdict,
    /// The id of the rule or limit that decided, `default` or `audit`; empty if none did.
    pub rule: String,
    /// What it was answered.
    pub class: Class,
    /// The code of a refusal by the mesh itself, or empty.
    pub flags: String,
    /// How it came to the service.
    pub wire: Wire,
}

/// Sums by flow.
pub type Flows = BTreeMap<Arc<FlowKey>, Sums>;

/// What is summed up of the calls of one flow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Sums"))]
pub struct Sums {
    /// Requests and connections.
    pub calls: u64,
    /// Those whose answer broke off, or ended with a gRPC status by which the service is at fault.
    pub failed: u64,
    /// Bytes of bodies and connections, from callers.
    pub sent: u64,
    /// The same to callers.
    pub received: u64,
    /// How long it took until the answer's head came, or the connection was made.
    pub latency: Latency,
}

impl Sums {
    /// Adds `other`; what does not fit stays at the largest number.
    pub fn add(&mut self, other: &Self) {
        self.calls = self.calls.saturating_add(other.calls);
        self.failed = self.failed.saturating_add(other.failed);
        self.sent = self.sent.saturating_add(other.sent);
        self.received = self.received.saturating_add(other.received);
        self.latency.add(&other.latency);
    }
}

macro_rules! words {
    ($(#[$doc:meta])* $enum:ident { $($(#[$vdoc:meta])* $name:ident = $word:literal,)* }) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        $(#[$doc])*
        pub enum $enum { $($(#[$vdoc])* #[serde(rename = $word)] $name,)* }

        impl $enum {
            /// Every value, in order.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            /// As it is printed.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

words! {
    /// Whether a call might pass.
    #[cfg_attr(feature = "schema", schemars(rename = "Verdict"))]
    Verdict {
        /// A rule let it pass.
        Allowed = "allowed",
        /// It passed although no rule allows it, or one denies it: the service only audits.
        Audited = "audited",
        /// It was denied: by a rule, by the lack of one, or because of who called.
        Denied = "denied",
        /// It was over a limit.
        Limited = "limited",
        /// It came to nobody who decides: there was no way, or it took too long.
        Undecided = "undecided",
    }
}

words! {
    /// What a call was answered.
    #[cfg_attr(feature = "schema", schemars(rename = "Class"))]
    Class {
        /// It was a connection, or a request that became one.
        Connection = "tcp",
        /// A status below 200.
        Informational = "1xx",
        /// Done.
        Success = "2xx",
        /// To be found elsewhere.
        Redirect = "3xx",
        /// The caller is at fault.
        Client = "4xx",
        /// The callee is.
        Server = "5xx",
    }
}

words! {
    /// How a call came to the service.
    #[cfg_attr(feature = "schema", schemars(rename = "Wire"))]
    Wire {
        /// From another host or client, by TLS with both sides verified.
        Mtls = "mtls",
        /// From the same host, within its agent.
        Host = "host",
        /// The service is outside of the mesh: as its policy says.
        Outside = "outside",
        /// Not at all.
        Nowhere = "nowhere",
        /// In plain, around the service's agent. A flow without calls says that such calls are counted.
        Plain = "plain",
    }
}

/// What became of a call, in one word.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It was answered.
    Done,
    /// By nobody, or with a status of 500 and above.
    Failed,
    /// A rule did not let it pass.
    Denied,
    /// A limit did not.
    Limited,
}

impl Class {
    /// Of an HTTP status.
    pub fn of(status: u16) -> Self {
        match status {
            0..200 => Self::Informational,
            200..300 => Self::Success,
            300..400 => Self::Redirect,
            400..500 => Self::Client,
            500.. => Self::Server,
        }
    }
}

impl FlowKey {
    /// What became of its calls.
    pub fn outcome(&self) -> Outcome {
        match (self.verdict, self.class) {
            (Verdict::Denied, _) => Outcome::Denied,
            (Verdict::Limited, _) => Outcome::Limited,
            (_, Class::Server) => Outcome::Failed,
            (_, Class::Connection) if !self.flags.is_empty() => Outcome::Failed,
            // a service that hangs has callers that give up
            _ if self.flags == CALLER_GONE => Outcome::Failed,
            (Verdict::Allowed | Verdict::Audited | Verdict::Undecided, _) => Outcome::Done,
        }
    }

    /// Whether its texts are no longer than those of an agent that keeps to the rules.
    pub fn is_sound(&self) -> bool {
        let Self { src, dst, method, template, rule, flags, .. } = self;
        let names = [src, dst, method, rule, flags];
        names.iter().all(|text| text.len() <= FLOW_NAME_BYTES_MAX)
            && template.len() <= FLOW_PATH_BYTES_MAX
    }

    /// The same without what was asked: only who called whom, and what came of it.
    pub fn edge(&self) -> Self {
        Self { method: String::new(), template: String::new(), rule: String::new(), ..self.clone() }
    }

    /// Whether it tells what was asked: a connection asks for nothing, and what was rare does not any more.
    pub fn has_path(&self) -> bool {
        !self.template.is_empty() && self.template != OTHER
    }

    /// The flow that it is summed up in when it is rare: the same, whatever was asked.
    pub fn any_path(&self) -> Self {
        let or_other = |text: &str| if text.is_empty() { "" } else { OTHER }.to_owned();
        Self { method: or_other(&self.method), template: or_other(&self.template), ..self.clone() }
    }

    /// The one in which everything has room: the same, whoever called whom.
    pub fn anybody(&self) -> Self {
        Self {
            src: OTHER.to_owned(),
            dst: OTHER.to_owned(),
            method: OTHER.to_owned(),
            template: OTHER.to_owned(),
            verdict: Verdict::Undecided,
            rule: String::new(),
            class: Class::Success,
            flags: String::new(),
            wire: Wire::Nowhere,
        }
    }
}

/// Brings `flows` to at most `max`, which is 4 at least, by summing up the rarest as [`OTHER`]. A
/// quarter is free afterwards, so that this is not needed for each new flow.
pub fn fold(flows: &mut Flows, max: usize) {
    type Steps = [(fn(&FlowKey) -> bool, fn(&FlowKey) -> FlowKey); 2];
    let steps: Steps =
        [(|key| !key.has_path(), FlowKey::any_path), (|key| key.dst == OTHER, FlowKey::anybody)];
    for (is_wide, wider) in steps {
        if flows.len() <= max {
            return;
        }
        let excess = flows.len() - (max - max / 4);
        let rare = flows.iter().filter(|(key, _)| !is_wide(key));
        let mut rare: Vec<(u64, Arc<FlowKey>)> =
            rare.map(|(key, sums)| (sums.calls, Arc::clone(key))).collect();
        rare.sort_unstable();
        for (_, key) in rare.into_iter().take(excess) {
            if let Some(sums) = flows.remove(&key) {
                flows.entry(Arc::new(wider(&key))).or_default().add(&sums);
            }
        }
    }
}

#[cfg(test)]
mod tests;
