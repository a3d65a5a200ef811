//! Matches a caller's kernel-attested uid and cgroup to a service. Pure.

use std::cmp::Ordering;

use mesh_core::name::ServiceName;
use mesh_core::unit::UnitPath;

/// A selector for a service's processes on this host, taken from its registration.
///
/// All fields that are set must match. A rule with none set matches nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CallerRule {
    /// The service that matching callers belong to.
    pub service: ServiceName,
    /// The unit that must contain the caller's cgroup.
    pub unit: Option<UnitPath>,
    /// The user that must have created the caller's socket.
    pub uid: Option<Uid>,
}

/// The uid of a user named in a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Uid {
    /// The resolved uid.
    Known(u32),
    /// The name is not resolved yet, so it could be any uid.
    Unknown,
}

/// The kernel-attested attributes of a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttestedCaller<'a> {
    /// The user that created the socket.
    pub uid: u32,
    /// The cgroup of the process that created the socket.
    pub place: CallerCgroup<'a>,
}

/// A caller's cgroup, as far as it can be determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerCgroup<'a> {
    /// The cgroup with this full path.
    At(&'a str),
    /// The cgroup is known to be outside every unit that a rule names.
    Elsewhere,
    /// This kernel or cgroup tree cannot identify cgroups.
    Unavailable,
    /// The lookup was skipped because too many new cgroups appeared in a short time. A later lookup
    /// may succeed.
    Unresolved,
}

/// The identity of a local caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A process of this service.
    Service(ServiceName),
    /// A local process that belongs to no registered service. It may act as the node if
    /// `local_callers` allows it.
    Other {
        /// The user that created its socket.
        uid: u32,
    },
    /// The caller cannot be identified, and must be denied and counted.
    Unknown {
        /// Why identification failed.
        reason: UnknownReason,
    },
}

/// Why a caller is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum UnknownReason {
    /// The accepted connection is already closed, or is not TCP over IP.
    Ended,
    /// The peer is not a local socket, or the kernel has forgotten its owner.
    Gone,
    /// The second lookup found a different socket.
    Changed,
    /// The kernel query failed.
    Kernel,
    /// A rule names a unit, but units cannot be identified on this host.
    NoUnits,
    /// The unit lookup was skipped because of too many new cgroups.
    Busy,
    /// The caller matches two services equally well.
    Ambiguous,
    /// The caller may be a user that a rule names but whose uid is not resolved yet.
    NoUser,
}

impl UnknownReason {
    /// All reasons, for keeping one counter per reason.
    pub const ALL: [Self; 8] = [
        Self::Ended,
        Self::Gone,
        Self::Changed,
        Self::Kernel,
        Self::NoUnits,
        Self::Busy,
        Self::Ambiguous,
        Self::NoUser,
    ];

    /// Returns the reason's stable name, for metric labels and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ended => "ended",
            Self::Gone => "gone",
            Self::Changed => "changed",
            Self::Kernel => "kernel",
            Self::NoUnits => "no_units",
            Self::Busy => "busy",
            Self::Ambiguous => "ambiguous",
            Self::NoUser => "no_user",
        }
    }
}

/// Returns the service of the most specific rule that matches `caller`.
///
/// A deeper unit outranks its ancestors, any unit outranks none, and among equal units a rule with
/// a user outranks one without. A tie between two services makes the caller unknown, so the order
/// of `rules` never matters. If a rule might have matched but the unit or its user cannot be
/// determined, the caller is unknown and does not fall through to a weaker rule.
pub fn resolve(caller: AttestedCaller<'_>, rules: &[CallerRule]) -> Caller {
    let unknown = |reason| Caller::Unknown { reason };
    let matches_user = |rule: &&CallerRule| match rule.uid {
        Some(Uid::Known(uid)) => uid == caller.uid,
        Some(Uid::Unknown) | None => true,
    };
    let candidates = rules.iter().filter(matches_user);
    let cgroup = match caller.place {
        CallerCgroup::At(path) => Some(path),
        CallerCgroup::Elsewhere => None,
        CallerCgroup::Unavailable if candidates.clone().any(|rule| rule.unit.is_some()) => {
            return unknown(UnknownReason::NoUnits);
        }
        CallerCgroup::Unresolved if candidates.clone().any(|rule| rule.unit.is_some()) => {
            return unknown(UnknownReason::Busy);
        }
        CallerCgroup::Unavailable | CallerCgroup::Unresolved => None,
    };
    let is_unresolved = |rule: &&CallerRule| rule.uid == Some(Uid::Unknown);
    let resolved = candidates.clone().filter(|rule| !is_unresolved(rule));
    let best = resolved.fold(BestMatch::NoMatch, |best, rule| match specificity(rule, cgroup) {
        Some(rank) => best.or(rank, rule),
        None => best,
    });
    let best_rank = best.rank();
    if candidates.filter(is_unresolved).any(|rule| specificity(rule, cgroup) > best_rank) {
        return unknown(UnknownReason::NoUser);
    }
    match best {
        BestMatch::NoMatch => Caller::Other { uid: caller.uid },
        BestMatch::One(_, rule) => Caller::Service(rule.service.clone()),
        BestMatch::Ambiguous(_) => unknown(UnknownReason::Ambiguous),
    }
}

/// Like `resolve`, for a caller whose user is unknown. It has a service if every user would have that.
pub(super) fn resolve_any_user(place: CallerCgroup<'_>, rules: &[CallerRule]) -> Caller {
    let resolve_as = |uid| resolve(AttestedCaller { uid, place }, rules);
    let as_unlisted_user = resolve_as(u32::MAX);
    let agrees = |rule: &CallerRule| match rule.uid {
        Some(Uid::Known(uid)) => resolve_as(uid) == as_unlisted_user,
        Some(Uid::Unknown) | None => true,
    };
    match matches!(as_unlisted_user, Caller::Service(_)) && rules.iter().all(agrees) {
        true => as_unlisted_user,
        false => Caller::Unknown { reason: UnknownReason::Gone },
    }
}

/// A rule's specificity: the length of its unit's path, then whether it names a user.
type Rank = (usize, bool);

enum BestMatch<'a> {
    NoMatch,
    One(Rank, &'a CallerRule),
    /// Different services match equally well.
    Ambiguous(Rank),
}

impl<'a> BestMatch<'a> {
    fn rank(&self) -> Option<Rank> {
        match self {
            Self::NoMatch => None,
            Self::One(rank, _) | Self::Ambiguous(rank) => Some(*rank),
        }
    }

    fn or(self, rank: Rank, rule: &'a CallerRule) -> Self {
        let best_rank = match self {
            Self::NoMatch => return Self::One(rank, rule),
            Self::One(best_rank, _) | Self::Ambiguous(best_rank) => best_rank,
        };
        match (rank.cmp(&best_rank), self) {
            (Ordering::Greater, _) => Self::One(rank, rule),
            (Ordering::Equal, Self::One(_, other)) if other.service != rule.service => {
                Self::Ambiguous(rank)
            }
            (Ordering::Equal | Ordering::Less, best) => best,
        }
    }
}

/// Returns the rank of `rule` for a caller in `cgroup`, or `None` if it does not match. The caller
/// has already checked the user.
///
/// Among the units that contain a cgroup, a longer path is deeper.
fn specificity(rule: &CallerRule, cgroup: Option<&str>) -> Option<Rank> {
    match (&rule.unit, cgroup) {
        (Some(unit), Some(cgroup)) if unit.holds(cgroup) => {
            Some((unit.as_str().len(), rule.uid.is_some()))
        }
        (Some(_), _) => None,
        (None, _) => rule.uid.is_some().then_some((0, true)),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    fn rule(service: &str, unit: &str, uid: impl Into<Option<u32>>) -> CallerRule {
        let unit = (!unit.is_empty()).then(|| unit.parse().unwrap());
        let uid = uid.into().map(Uid::Known);
        CallerRule { service: service.parse().unwrap(), unit, uid }
    }

    fn service(name: &str) -> Caller {
        Caller::Service(name.parse().unwrap())
    }

    fn unknown(reason: UnknownReason) -> Caller {
        Caller::Unknown { reason }
    }

    const OTHER: Caller = Caller::Other { uid: 7 };
    const WEB: CallerCgroup<'_> = CallerCgroup::At("/system.slice/web.service");

    #[test]
    fn unit_matches_its_full_path_and_descendants() {
        let rules = [rule("web", "web.service", None)];
        let cases = [
            ("itself", "/system.slice/web.service", service("web")),
            ("child", "/system.slice/web.service/sub", service("web")),
            ("grandchild", "/system.slice/web.service/sub/x", service("web")),
            ("user's own", "/user.slice/user-7.slice/user@7.service/web.service", OTHER),
            ("same ending", "/user.slice/system.slice/web.service", OTHER),
            ("longer name", "/system.slice/web.service-evil", OTHER),
            ("longer name's child", "/system.slice/web.service-evil/web.service", OTHER),
            ("parent", "/system.slice", OTHER),
            ("root", "/", OTHER),
            ("nothing", "", OTHER),
        ];
        for (name, path, want) in cases {
            let answer = AttestedCaller { uid: 7, place: CallerCgroup::At(path) };
            assert_eq!(resolve(answer, &rules), want, "case: {name}");
        }
    }

    #[test]
    fn most_specific_rule_wins_and_ties_are_ambiguous() {
        let web = || rule("web", "web.service", None);
        let by_uid = || rule("shell", "", 7);
        let sub = || rule("sub", "/system.slice/web.service/sub", None);
        let below = CallerCgroup::At("/system.slice/web.service/sub/x");
        let ambiguous = unknown(UnknownReason::Ambiguous);
        let cases = [
            ("no rules", WEB, vec![], OTHER),
            ("empty rule", WEB, vec![rule("a", "", None)], OTHER),
            ("uid", CallerCgroup::Elsewhere, vec![by_uid()], service("shell")),
            ("uid in some unit", WEB, vec![by_uid()], service("shell")),
            ("other uid", WEB, vec![rule("a", "", 8)], OTHER),
            ("both match", WEB, vec![rule("a", "web.service", 7)], service("a")),
            ("both, wrong uid", WEB, vec![rule("a", "web.service", 8)], OTHER),
            ("both, wrong unit", WEB, vec![rule("a", "b.service", 7)], OTHER),
            ("unit over uid", WEB, vec![web(), by_uid()], service("web")),
            ("both over unit", WEB, vec![web(), rule("a", "web.service", 7)], service("a")),
            ("deeper unit", below, vec![web(), sub()], service("sub")),
            ("deeper over uid", below, vec![rule("a", "web.service", 7), sub()], service("sub")),
            ("two units", WEB, vec![web(), rule("a", "web.service", None)], ambiguous.clone()),
            ("two uids", WEB, vec![by_uid(), rule("a", "", 7)], ambiguous.clone()),
            ("one service twice", WEB, vec![web(), web()], service("web")),
            (
                "tie, then better",
                below,
                vec![web(), rule("a", "web.service", None), sub()],
                service("sub"),
            ),
            ("tie of three", WEB, vec![web(), rule("a", "web.service", None), web()], ambiguous),
        ];
        for (name, place, rules, want) in cases {
            let answer = AttestedCaller { uid: 7, place };
            assert_eq!(resolve(answer, &rules), want, "case: {name}");
            let backwards: Vec<_> = rules.into_iter().rev().collect();
            assert_eq!(resolve(answer, &backwards), want, "case: {name}, backwards");
        }
    }

    #[test]
    fn possible_match_on_unresolved_user_is_unknown() {
        let shop = |unit| CallerRule { uid: Some(Uid::Unknown), ..rule("shop", unit, None) };
        let web = || rule("web", "web.service", None);
        let no_user = unknown(UnknownReason::NoUser);
        let cases = [
            ("anybody", CallerCgroup::Elsewhere, vec![shop("")], no_user.clone()),
            ("in the unit", WEB, vec![shop("web.service")], no_user.clone()),
            ("in another unit", WEB, vec![shop("b.service")], OTHER),
            ("over a weaker rule", WEB, vec![shop("web.service"), web()], no_user),
            ("a known user", WEB, vec![shop(""), rule("shell", "", 7)], service("shell")),
            ("a known unit", WEB, vec![shop(""), web()], service("web")),
        ];
        for (name, place, rules, want) in cases {
            assert_eq!(resolve(AttestedCaller { uid: 7, place }, &rules), want, "case: {name}");
        }
    }

    #[test]
    fn undetermined_unit_never_falls_back_to_weaker_rule() {
        let no_units = unknown(UnknownReason::NoUnits);
        let busy = unknown(UnknownReason::Busy);
        let mixed = || vec![rule("web", "web.service", 7), rule("shell", "", 7)];
        let others = || vec![rule("web", "web.service", 8), rule("shell", "", 7)];
        let cases = [
            ("unavailable", CallerCgroup::Unavailable, mixed(), no_units),
            ("unresolved", CallerCgroup::Unresolved, mixed(), busy),
            ("unit of another user", CallerCgroup::Unavailable, others(), service("shell")),
            ("only users", CallerCgroup::Unresolved, vec![rule("shell", "", 7)], service("shell")),
            ("elsewhere", CallerCgroup::Elsewhere, mixed(), service("shell")),
            ("no rules", CallerCgroup::Unavailable, vec![], OTHER),
        ];
        for (name, place, rules, want) in cases {
            assert_eq!(resolve(AttestedCaller { uid: 7, place }, &rules), want, "case: {name}");
        }
    }
}
