//! Chooses among explanations for the troubles of a mesh.
//!
//! A *trouble* is what is wrong with a service that nothing further down its calls explains. Every
//! explanation has a cost, which is higher the more surprising it would be. One that covers several
//! troubles with one start pays once. The cheapest set wins, and those that come close are
//! suspects.

use std::collections::{BTreeMap, BTreeSet};

use super::candidates::{
    Candidate, Claim, Evidence, Explanation, FAULT, TOGETHER_MS, UNDECIDED, WEAK_FAULT,
};
use super::causes::Observed;
use super::changes::Changes;
use crate::evidence::Symptom;
use crate::time::UnixMillis;

/// What is wrong with one service.
pub(super) struct Trouble<'a> {
    /// Its clearest symptom, and all that callers have.
    pub(super) root: &'a Symptom,
    pub(super) symptoms: Vec<&'a Symptom>,
    pub(super) since: UnixMillis,
    /// Whether it, or something that follows from it, is certain.
    pub(super) is_firm: bool,
    /// The index of the problem that the catalog or a host states as its reason.
    pub(super) stated: Option<usize>,
}

/// One incident.
pub(super) struct Verdict<'a> {
    pub(super) cause: Explanation<'a>,
    /// The indexes of the troubles that it explains.
    pub(super) troubles: Vec<usize>,
    /// The explanations that the evidence does not rule out, the likeliest first.
    pub(super) suspects: Vec<Explanation<'a>>,
}

/// Returns the explanations that cover all firm `troubles` at the least cost.
pub(super) fn choose<'a>(
    observed: Observed<'a>, changes: &'a Changes, troubles: &[Trouble<'a>],
) -> Vec<Verdict<'a>> {
    let evidence = Evidence::new(observed, changes);
    let (mut claims, mut alone) = (BTreeMap::<_, Vec<Claim<'a>>>::new(), Vec::new());
    for (at, trouble) in troubles.iter().enumerate() {
        let own = evidence.claims(at, trouble);
        let costs = own.iter().map(|claim| claim.explanation.cost + claim.misfit);
        alone.push(if trouble.is_firm { costs.fold(f64::MAX, f64::min) } else { WEAK_FAULT });
        own.into_iter().for_each(|it| claims.entry(it.explanation.candidate).or_default().push(it));
    }
    // What each candidate saves, against explaining each of its `open` troubles by itself.
    let offers = |open: &BTreeSet<usize>| {
        let mut offers = Vec::new();
        for (candidate, all) in &claims {
            let all = all.iter().filter(|it| open.contains(&it.trouble));
            let all = Vec::from_iter(all.filter(|it| it.misfit < alone[it.trouble] + UNDECIDED));
            let of_start = all.iter().filter(|it| troubles[it.trouble].is_firm).map(|first| {
                let is_stated = matches!(candidate, Candidate::LostHost(_) | Candidate::Stated(_));
                let is_near = |claim: &Claim<'_>| {
                    let [a, b] = [claim, first].map(|it| troubles[it.trouble].since.0);
                    let [own, other] = [claim, first].map(|it| &troubles[it.trouble]);
                    (is_stated
                        || a.abs_diff(b) <= TOGETHER_MS
                            && fit_together(&first.explanation, own, other))
                        && claim.misfit < alone[claim.trouble]
                };
                let covered = all.iter().filter(|it| it.trouble == first.trouble || is_near(it));
                let saved: f64 = covered.clone().map(|it| alone[it.trouble] - it.misfit).sum();
                let covered = Vec::from_iter(covered.map(|claim| claim.trouble));
                (saved - first.explanation.cost, first.explanation, covered)
            });
            offers.extend(of_start.max_by(|a, b| a.0.total_cmp(&b.0)));
        }
        offers.sort_by(|a, b| b.0.total_cmp(&a.0));
        offers.into_iter()
    };
    let (mut open, mut verdicts) = (BTreeSet::from_iter(0..troubles.len()), Vec::new());
    while let Some((best, cause, covered)) = offers(&open).next() {
        let close = offers(&covered.iter().copied().collect());
        // Without a measured fact, two faults on one host may be a coincidence.
        let is_inferred = matches!(cause.candidate, Candidate::Host(_)) && cause.fact.is_none();
        let is_close = |saved: f64, other: &Explanation<'_>| {
            let is_own = matches!(other.candidate, Candidate::Own(_));
            best - saved < if is_inferred && is_own { FAULT } else { UNDECIDED }
        };
        let close = close.filter(|(saved, other, _)| is_close(*saved, other)).map(|offer| offer.1);
        let suspects = close.filter(|other| is_rival(cause.candidate, other.candidate)).collect();
        open.retain(|trouble| !covered.contains(trouble));
        verdicts.push(Verdict { cause, troubles: covered, suspects });
    }
    verdicts
}

/// Returns whether `explanation`, which begins with `first`, would also produce `trouble`.
fn fit_together(explanation: &Explanation<'_>, trouble: &Trouble<'_>, first: &Trouble<'_>) -> bool {
    match explanation.candidate {
        Candidate::Policy(_) => {
            let kind = |root: &Symptom| (root.outcome(), root.named_cause());
            trouble.is_firm && kind(trouble.root) == kind(first.root)
        }
        Candidate::Host(_) if explanation.fact.is_none() => {
            trouble.root.is_error_response() == first.root.is_error_response()
        }
        _ => true,
    }
}

/// Returns whether `other` sends the reader somewhere else than `chosen` does.
fn is_rival(chosen: Candidate<'_>, other: Candidate<'_>) -> bool {
    use Candidate::{Host, LostHost, Own, Policy, StarvedHosts, Stated};
    let is_same = matches!(
        (chosen, other),
        (LostHost(_) | Stated(_), _)
            | (Own(_) | Policy(_), Own(_) | Policy(_))
            | (Host(_), StarvedHosts)
            | (StarvedHosts, Host(_))
    );
    chosen != other && !is_same
}
