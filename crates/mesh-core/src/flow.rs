//! Flows: aggregated counts of requests by caller, destination, route and outcome.
//!
//! Flows never contain individual requests, queries, headers or bodies. Agents count and report
//! them, and servers merge the reports. Both limit cardinality by folding rare flows into `OTHER`,
//! so totals stay complete.

mod endpoint;
mod latency;
mod report;
mod template;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use endpoint::{EndpointCounts1, EndpointReport1};
pub use latency::Latency;
pub use report::{FlowReport1, FlowsTaken1, Gap};
use serde::{Deserialize, Serialize};
pub use template::template;
pub(crate) use template::{TOKEN_BYTES_MIN, looks_like_id};
pub use traffic::Traffic;

use crate::limits::{FLOW_NAME_BYTES_MAX, FLOW_PATH_BYTES_MAX};

/// The placeholder for values that were too rare to track separately.
pub const OTHER: &str = "other";

/// The `flags` code for requests whose caller disconnected before the response.
pub const CALLER_GONE: &str = "caller_gone";

/// The attributes that identify a flow.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "FlowKey"))]
pub struct FlowKey {
    /// The caller: a service, `node:NAME`, `unknown` or `OTHER`.
    pub src: String,
    /// The destination: a service, `unknown` or `OTHER`.
    pub dst: String,
    /// The HTTP method, or [`OTHER`]; empty for a connection.
    pub method: String,
    /// The path template or `OTHER`, and empty for a connection. Older agents and files call this
    /// field `path`.
    #[serde(alias = "path")]
    pub template: String,
    /// The authorization verdict.
    pub verdict: Verdict,
    /// The id of the rule or limit that decided, `default` or `audit`; empty if none did.
    pub rule: String,
    /// The response status class.
    pub class: Class,
    /// The error code if the mesh rejected or failed the request, and otherwise empty.
    pub flags: String,
    /// How the traffic reached the service.
    pub wire: Wire,
}

/// Counters by flow.
pub type Flows = BTreeMap<Arc<FlowKey>, Sums>;

/// The counters of one flow.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Sums"))]
pub struct Sums {
    /// Requests and connections.
    pub calls: u64,
    /// Requests whose response was aborted, or ended with a gRPC server error.
    pub failed: u64,
    /// Body and connection bytes from callers.
    pub sent: u64,
    /// Body and connection bytes to callers.
    pub received: u64,
    /// The time until the response headers arrived or the connection was established.
    pub latency: Latency,
}

impl Sums {
    /// Adds `other`, saturating on overflow.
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

            /// Returns the display name.
            pub fn as_str(self) -> &'static str {
                match self { $(Self::$name => $word,)* }
            }
        }
    };
}

words! {
    /// The authorization verdict for a request or connection.
    #[cfg_attr(feature = "schema", schemars(rename = "Verdict"))]
    Verdict {
        /// A rule allowed it.
        Allowed = "allowed",
        /// It would have been denied, but the service is in audit mode.
        Audited = "audited",
        /// It was denied by a rule, by default or because of the caller's identity.
        Denied = "denied",
        /// It exceeded a rate limit.
        Limited = "limited",
        /// It never reached authorization, because the destination was unreachable or it timed out.
        Undecided = "undecided",
    }
}

words! {
    /// The status class of a response.
    #[cfg_attr(feature = "schema", schemars(rename = "Class"))]
    Class {
        /// A TCP connection, or a request that was upgraded to one.
        Connection = "tcp",
        /// A status below 200.
        Informational = "1xx",
        /// A 2xx status.
        Success = "2xx",
        /// A 3xx status.
        Redirect = "3xx",
        /// A 4xx status.
        Client = "4xx",
        /// A status of 500 or above.
        Server = "5xx",
    }
}

words! {
    /// How traffic reached the service.
    #[cfg_attr(feature = "schema", schemars(rename = "Wire"))]
    Wire {
        /// From another host or client, over mTLS.
        Mtls = "mtls",
        /// From the same host, inside the agent.
        Host = "host",
        /// To an external service, over the transport that its policy specifies.
        Outside = "outside",
        /// It did not reach the service.
        Nowhere = "nowhere",
        /// In plaintext, bypassing the service's agent. A flow with no calls indicates that such
        /// traffic is being counted.
        Plain = "plain",
    }
}

/// The overall outcome of a request or connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It succeeded, or got a response below 500.
    Done,
    /// It got no response, or a status of 500 or above.
    Failed,
    /// Authorization denied it.
    Denied,
    /// A rate limit rejected it.
    Limited,
}

impl Class {
    /// Returns the class of an HTTP status.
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
    /// Returns the outcome of the flow's requests.
    pub fn outcome(&self) -> Outcome {
        match (self.verdict, self.class) {
            (Verdict::Denied, _) => Outcome::Denied,
            (Verdict::Limited, _) => Outcome::Limited,
            (_, Class::Server) => Outcome::Failed,
            (_, Class::Connection) if !self.flags.is_empty() => Outcome::Failed,
            // Callers that give up are the symptom of a service that hangs.
            _ if self.flags == CALLER_GONE => Outcome::Failed,
            (Verdict::Allowed | Verdict::Audited | Verdict::Undecided, _) => Outcome::Done,
        }
    }

    /// Returns whether all strings are within the length limits that agents observe.
    pub fn is_sound(&self) -> bool {
        let Self { src, dst, method, template, rule, flags, .. } = self;
        let names = [src, dst, method, rule, flags];
        names.iter().all(|text| text.len() <= FLOW_NAME_BYTES_MAX)
            && template.len() <= FLOW_PATH_BYTES_MAX
    }

    /// Returns the key without its method, template and rule, which leaves the service graph edge
    /// and the outcome.
    pub fn edge(&self) -> Self {
        Self { method: String::new(), template: String::new(), rule: String::new(), ..self.clone() }
    }

    /// Returns whether the key has a specific path. Connections and folded flows do not.
    pub fn has_path(&self) -> bool {
        !self.template.is_empty() && self.template != OTHER
    }

    /// Returns the key that this flow is folded into when it is rare, with method and path replaced
    /// by `OTHER`.
    pub fn any_path(&self) -> Self {
        let or_other = |text: &str| if text.is_empty() { "" } else { OTHER }.to_owned();
        Self { method: or_other(&self.method), template: or_other(&self.template), ..self.clone() }
    }

    /// Returns the catch-all key, which is the same for every flow with this outcome.
    pub fn anybody(&self) -> Self {
        let (verdict, class) = match self.outcome() {
            Outcome::Done => (Verdict::Undecided, Class::Success),
            Outcome::Failed => (Verdict::Undecided, Class::Server),
            Outcome::Denied => (Verdict::Denied, Class::Client),
            Outcome::Limited => (Verdict::Limited, Class::Client),
        };
        Self {
            src: OTHER.to_owned(),
            dst: OTHER.to_owned(),
            method: OTHER.to_owned(),
            template: OTHER.to_owned(),
            verdict,
            rule: String::new(),
            class,
            flags: String::new(),
            wire: Wire::Nowhere,
        }
    }
}

/// Reduces `flows` to at most `max` entries by folding the rarest into `OTHER`. `max` must be at
/// least 4. Folding frees a quarter of the capacity, so that it is not needed for every new flow.
pub fn fold(flows: &mut Flows, max: usize) {
    type Step = (fn(&FlowKey) -> bool, fn(&FlowKey) -> FlowKey);
    let paths: Step = (|key| !key.has_path(), FlowKey::any_path);
    let edges: Step = (|key| key.dst == OTHER, FlowKey::anybody);
    // The catch-all key of each of the four outcomes can take up the room that a step has freed.
    for (is_folded, fold_key) in [paths, edges, edges, edges, edges, edges] {
        if flows.len() <= max {
            return;
        }
        let excess = flows.len() - (max - max / 4);
        let rare = flows.iter().filter(|(key, _)| !is_folded(key));
        let mut by_pair = BTreeMap::<_, usize>::new();
        rare.clone().for_each(|(key, _)| *by_pair.entry((&key.src, &key.dst)).or_default() += 1);
        // Pairs of services that have few flows come last, because the others have filled the table.
        let has_few = |key: &FlowKey| by_pair.get(&(&key.src, &key.dst)) <= Some(&(max / 32));
        let mut rare: Vec<(bool, u64, Arc<FlowKey>)> =
            rare.map(|(key, sums)| (has_few(key), sums.calls, Arc::clone(key))).collect();
        rare.sort_unstable();
        for (_, _, key) in rare.into_iter().take(excess) {
            if let Some(sums) = flows.remove(&key) {
                flows.entry(Arc::new(fold_key(&key))).or_default().add(&sums);
            }
        }
    }
}

#[cfg(test)]
mod tests;
