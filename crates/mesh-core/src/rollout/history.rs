//! The history of a service's releases, which outlives its rollout tables and every restore.

use serde::{Deserialize, Serialize};

use super::{RolloutPhase, RolloutRecord};
use crate::catalog::InstanceSpec;
use crate::feature::Feature;
use crate::name::SubsetName;
use crate::policy::Meta;
use crate::time::UnixMillis;

/// The number of releases that are kept for each service.
const RELEASES_MAX: usize = 100;

/// What has become of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub enum ReleaseState {
    /// It gets the traffic that no canary gets.
    Serving,
    /// Its rollout has not ended.
    Canary,
    /// Another release has replaced it.
    Retired,
    /// Its rollout was rolled back.
    Rejected,
    /// None of its instances became healthy in time.
    Failed,
    /// Its rollout was replaced or deleted before it had ended.
    Superseded,
}

impl ReleaseState {
    /// Returns the state as messages spell it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Serving => "serving",
            Self::Canary => "canary",
            Self::Retired => "retired",
            Self::Rejected => "rejected",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
        }
    }

    /// Returns whether the release gets no traffic any more.
    pub(crate) fn is_past(self) -> bool {
        !matches!(self, Self::Serving | Self::Canary)
    }
}

/// One version of a service. Replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Release {
    /// The subset that selected it when its state last changed.
    pub subset: SubsetName,
    /// The metadata that identifies it.
    pub meta: Meta,
    /// Its state.
    pub state: ReleaseState,
    /// When that last changed.
    pub since: UnixMillis,
    /// Why it did.
    pub reason: String,
}

impl Release {
    /// Returns whether the instance or pool `spec` runs this release.
    pub(crate) fn includes(&self, spec: &InstanceSpec) -> bool {
        selects(&self.meta, spec)
    }
}

pub(crate) fn selects(meta: &Meta, spec: &InstanceSpec) -> bool {
    crate::consul::labels::selects(meta, &spec.meta)
}

/// The releases of one service, in the order of their last change. At most one is serving.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReleaseHistory(Vec<Release>);

impl ReleaseHistory {
    /// Returns the releases, newest first.
    pub fn iter(&self) -> impl Iterator<Item = &Release> {
        self.0.iter().rev()
    }

    pub(crate) fn serving(&self) -> Option<&Release> {
        self.iter().find(|release| release.state == ReleaseState::Serving)
    }

    pub(crate) fn feature(&self) -> Feature {
        let features = self.iter().map(|release| match release.state {
            ReleaseState::Superseded => Feature::Releases,
            ReleaseState::Failed => Feature::CanaryStarts,
            _ => Feature::ReleaseHistory,
        });
        Feature::newest(features).unwrap_or(Feature::ReleaseHistory)
    }

    pub(crate) fn has_failed(&self, meta: &Meta) -> bool {
        self.find(meta).is_some_and(|release| release.state == ReleaseState::Failed)
    }

    /// Notes that the canary of `record` has not started.
    pub(crate) fn fail(&mut self, record: &RolloutRecord, reason: &str, at: UnixMillis) {
        self.set((&record.spec.to, &record.canary_meta), ReleaseState::Failed, reason, at);
    }

    /// Gives `state` to a canary whose place `record` has taken.
    pub(crate) fn supersede(
        &mut self, record: &RolloutRecord, stable_meta: &Meta, state: ReleaseState, at: UnixMillis,
    ) {
        let is_overtaken = |one: &Release| {
            one.state == ReleaseState::Canary
                && ![&record.canary_meta, stable_meta].contains(&&one.meta)
        };
        self.replace(is_overtaken, state, &format!("replaced by {}", record.spec.to), at);
    }

    /// Notes what `record` has done to its two releases. `stable_meta` selects its stable subset.
    pub(crate) fn follow(&mut self, record: &RolloutRecord, stable_meta: &Meta, at: UnixMillis) {
        use ReleaseState::{Canary, Rejected, Retired, Serving};
        let (stable, canary) =
            ((&record.spec.from, stable_meta), (&record.spec.to, &record.canary_meta));
        let replaced = format!("replaced by {}", record.spec.to);
        let is_known = self.find(stable_meta).is_some();
        if record.phase == RolloutPhase::Promoted {
            if !is_known {
                self.set(stable, Retired, &replaced, at);
            }
            self.retire(
                |one| matches!(one.state, Serving | Canary) && one.meta != *canary.1,
                &replaced,
                at,
            );
            return self.set(canary, Serving, &record.reason, at);
        }
        let reason = format!("replaced by {}", record.spec.from);
        self.retire(
            |one| one.state == Serving && one.meta != *stable.1 && one.meta != *canary.1,
            &reason,
            at,
        );
        self.set(stable, Serving, &format!("stable in the rollout to {}", record.spec.to), at);
        match record.phase {
            RolloutPhase::RolledBack if self.has_failed(canary.1) => {}
            RolloutPhase::RolledBack => self.set(canary, Rejected, &record.reason, at),
            _ => self.set(canary, Canary, &format!("rolling out from {}", record.spec.from), at),
        }
    }

    /// Notes that the service has no rollout any more.
    pub(crate) fn end_rollout(&mut self, state: ReleaseState, at: UnixMillis) {
        self.replace(|one| one.state == ReleaseState::Canary, state, "its rollout was deleted", at);
    }

    /// Gives `record`, whose table was edited or has come back, the end that its canary has had.
    pub(crate) fn settle(&self, record: &mut RolloutRecord, stable_meta: &Meta) {
        let Some(canary) = self.find(&record.canary_meta) else { return };
        let is_stable_past = self.find(stable_meta).is_some_and(|one| one.state.is_past());
        let (phase, reason) = match canary.state {
            ReleaseState::Rejected | ReleaseState::Failed => {
                (RolloutPhase::RolledBack, canary.reason.as_str())
            }
            ReleaseState::Serving => (RolloutPhase::Promoted, RETURNED),
            ReleaseState::Retired if is_stable_past && !record.phase.is_final() => {
                (RolloutPhase::Promoted, RETURNED)
            }
            ReleaseState::Retired | ReleaseState::Superseded | ReleaseState::Canary => return,
        };
        if record.phase != phase {
            (record.phase, record.reason) = (phase, reason.to_owned());
            if phase == RolloutPhase::Promoted {
                record.step = record.spec.steps.len();
            }
        }
    }

    fn find(&self, meta: &Meta) -> Option<&Release> {
        self.iter().find(|release| release.meta == *meta)
    }

    fn retire(&mut self, is_replaced: impl Fn(&Release) -> bool, reason: &str, at: UnixMillis) {
        self.replace(is_replaced, ReleaseState::Retired, reason, at);
    }

    fn replace(
        &mut self, is_replaced: impl Fn(&Release) -> bool, state: ReleaseState, reason: &str,
        at: UnixMillis,
    ) {
        for old in Vec::from_iter(self.0.iter().filter(|one| is_replaced(one)).cloned()) {
            self.set((&old.subset, &old.meta), state, reason, at);
        }
    }

    fn set(
        &mut self, (subset, meta): (&SubsetName, &Meta), state: ReleaseState, reason: &str,
        since: UnixMillis,
    ) {
        if self.find(meta).is_some_and(|release| release.state == state) {
            return;
        }
        self.0.retain(|release| release.meta != *meta);
        self.0.push(Release {
            subset: subset.clone(),
            meta: meta.clone(),
            state,
            since,
            reason: reason.to_owned(),
        });
        if self.0.len() > RELEASES_MAX
            && let Some(oldest) = self.0.iter().position(|one| one.state != ReleaseState::Serving)
        {
            self.0.remove(oldest);
        }
    }
}

/// The reason for promoting a release without a rollout.
pub(crate) const RETURNED: &str = "the policy returned to this release";
