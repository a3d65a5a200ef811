//! Reads the recorded connections by host name, and suggests external services from them.

use std::collections::{BTreeMap, BTreeSet};

use crate::api::{SuggestedRule, Suggestion};
use crate::identity::SpiffeId;
use crate::name::ServiceName;
use crate::policy::ExternalHost;
use crate::policy::egress::{HostPattern, RecordedHost, index_service};
use crate::recording::{DecisionStage, History, RecordTarget};
use crate::state::ClusterState;
use crate::time::UnixMillis;

/// The length at which a suggested name is cut, which leaves room for a number.
const NAME_BYTES_MAX: usize = 48;

/// The connections of one caller to one host.
pub(super) struct DialedHost<'a> {
    pub(super) caller: &'a SpiffeId,
    pub(super) host: HostPattern,
    /// Whether they are passed through if no service has the host.
    pub(super) may_pass: bool,
    pub(super) count: u64,
    last_seen: UnixMillis,
}

/// Returns the target under which agents record host names.
pub fn target() -> RecordTarget {
    RecordTarget { service: index_service().clone(), stage: DecisionStage::Route }
}

pub(super) fn dialed_hosts(
    history: &History, since: UnixMillis,
) -> impl Iterator<Item = DialedHost<'_>> {
    let callers = history.get(&target()).into_iter().flat_map(|all| &all.callers);
    callers.flat_map(move |(caller, kinds)| {
        let recent = kinds.iter().filter(move |(_, counts)| counts.last_seen >= since);
        recent.filter_map(move |(kind, counts)| {
            let RecordedHost { host, may_pass } = RecordedHost::decode(&kind.method, &kind.path)?;
            Some(DialedHost {
                caller,
                host,
                may_pass,
                count: counts.since(since),
                last_seen: counts.last_seen,
            })
        })
    })
}

/// Suggests the policy that lets `caller` reach each host that it has asked for since `since`.
pub fn suggest_egress(
    state: &ClusterState, history: &History, caller: &ServiceName, since: UnixMillis,
) -> Suggestion {
    let (index, mut suggestion) = (state.host_index(), Suggestion::default());
    let mut names: BTreeSet<ServiceName> = state.service_names().into_iter().collect();
    let mut rules: BTreeMap<HostPattern, SuggestedRule> = BTreeMap::new();
    let id = state.service_id(caller);
    for dialed in dialed_hosts(history, since).filter(|one| Some(one.caller) == id.as_ref()) {
        suggestion.requests += dialed.count;
        let host = &dialed.host;
        let existing = state.service_of_host(&index, dialed.caller, host, false);
        if matches!(existing, Some((_, true))) {
            continue;
        }
        let rule = rules.entry(host.clone()).or_insert_with(|| {
            // Policy has decided about a host that it names, so that gets only a comment.
            let toml = match (existing, index.originating(host)) {
                (Some((name, _)), _) => {
                    format!("# {host} is denied by the rules of {name}. If that is not intended, add {caller} to them.\n")
                }
                (None, Some(_)) => format!("# Left out: {}\n", index.explain_miss(host, caller.as_str())),
                (None, None) => {
                    let (name, host) = (unused_name(host, &mut names), declarable(host));
                    format!(
                        "[external.{name}]\nhosts = [\"{host}\"]\n\n[service.{name}]\nprotocol = \"tcp\"\n\n[[allow.{name}]]\nfrom = [\"{caller}\"]\n"
                    )
                }
            };
            SuggestedRule { caller: caller.to_string(), requests: 0, last_seen: since, toml }
        });
        rule.requests += dialed.count;
        rule.last_seen = rule.last_seen.max(dialed.last_seen);
    }
    suggestion.rules = rules.into_values().collect();
    suggestion
}

/// Returns `host`, or the narrowest wildcard for it if policy cannot spell its name.
fn declarable(host: &HostPattern) -> String {
    let text = host.to_string();
    if text.parse::<ExternalHost>().is_ok() {
        return text;
    }
    let rest = text.rsplit('_').next().unwrap_or_default();
    format!("*{}", rest.trim_start_matches(|one| !matches!(one, '.' | ':')))
}

/// Derives a service name from `host` that is not in `names`, and adds it to them.
fn unused_name(host: &HostPattern, names: &mut BTreeSet<ServiceName>) -> ServiceName {
    let words = host.name().split(|one: char| !one.is_ascii_alphanumeric());
    let mut stem = words.filter(|word| !word.is_empty()).collect::<Vec<_>>().join("-");
    stem.truncate(NAME_BYTES_MAX);
    let stem = stem.trim_end_matches('-');
    for number in 1_u32.. {
        let text = match number {
            1 => stem.to_owned(),
            2 if !stem.is_empty() => format!("host-{stem}"),
            _ => format!("host-{number}"),
        };
        if let Some(name) = text.parse().ok().filter(|name| names.insert(ServiceName::clone(name)))
        {
            return name;
        }
    }
    index_service().clone()
}
