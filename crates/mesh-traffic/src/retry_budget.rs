//! Retry budget: limits retries to a fraction of a service's requests, so that retries cannot
//! multiply the load on a failing service.
//!
//! Each request deposits a fraction of a retry and each retry withdraws a whole one, as in
//! Finagle's retry budget.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::retry::BudgetCost;

/// Maximum number of retries that a service's budget can accumulate for a burst.
pub const SAVED_RETRIES_MAX: u32 = 10;

/// The remaining retry budget, in hundredths of a retry. Shared by all workers.
#[derive(Debug)]
pub struct RetryBudget(AtomicU32);

impl Default for RetryBudget {
    fn default() -> Self {
        Self(AtomicU32::new(SAVED_RETRIES_MAX * RETRY_COST))
    }
}

impl RetryBudget {
    /// Deposits `percent` hundredths of a retry. Called once per original request, not for retries.
    pub fn earn(&self, percent: u32) {
        let deposit = |balance: u32| {
            Some(balance.saturating_add(percent).min(SAVED_RETRIES_MAX * RETRY_COST))
        };
        let _ = self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, deposit);
    }

    /// Withdraws one retry. Returns `false` if the balance is too low.
    pub fn spend(&self) -> bool {
        let withdraw = |balance: u32| balance.checked_sub(RETRY_COST);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, withdraw).is_ok()
    }

    /// Withdraws the cost of a retry. Returns `false` if the balance is too low, so that a service
    /// whose endpoints all refuse connections does not get three times the load.
    pub fn pay(&self, cost: BudgetCost) -> bool {
        cost == BudgetCost::Nothing || self.spend()
    }

    /// Returns the number of whole retries left.
    pub fn left(&self) -> u32 {
        self.0.load(Ordering::Relaxed) / RETRY_COST
    }
}

const RETRY_COST: u32 = 100;

#[cfg(test)]
mod tests {
    use mesh_core::hash::GOLDEN;
    use mesh_core::resource::Retry;
    use proptest::prelude::*;

    use super::*;
    use crate::balance::split_mix;
    use crate::retry::{Outcome, RetryCandidate, retry_cost};

    #[test]
    fn retry_storm_is_limited_by_the_budget() {
        let budget = RetryBudget::default();
        let mut sent = 0;
        for _ in 0..10_000 {
            budget.earn(20);
            // Every attempt fails, and each request wants two retries.
            sent += 1 + u32::from(budget.spend()) + u32::from(budget.spend());
        }
        assert!((11_990..=12_000 + SAVED_RETRIES_MAX).contains(&sent), "{sent} were sent");
    }

    #[test]
    fn refusing_endpoints_get_twenty_percent_more_load() {
        for (outcome, all_refuse) in [(Outcome::Unseen, true), (Outcome::Crowded, false)] {
            let budget = RetryBudget::default();
            let deposit = |number: u32| {
                let tried = RetryCandidate {
                    number,
                    outcome,
                    is_whole: true,
                    may_repeat: false,
                    all_refuse,
                };
                retry_cost(None, tried).is_some_and(|cost| budget.pay(cost))
            };
            let call = |_| {
                budget.earn(Retry::BUDGET_PERCENT);
                1 + (0..2).take_while(|number| deposit(*number)).count() as u32
            };
            let sent: u32 = (0..10_000).map(call).sum();
            let bound = 11_990..=12_000 + SAVED_RETRIES_MAX;
            assert!(bound.contains(&sent), "{outcome:?}: {sent} were sent");
        }
    }

    /// However many endpoints fail, and however often that changes, 100 requests cause at most 120
    /// attempts, plus the initial balance.
    #[test]
    fn flapping_endpoints_stay_within_the_budget() {
        for seed in 0..200_u64 {
            let budget = RetryBudget::default();
            let (mut calls, mut retries, mut draws) = (0, 0, seed);
            let mut draw = || {
                draws = draws.wrapping_add(GOLDEN);
                split_mix(draws)
            };
            for _ in 0..50 {
                let (failing, lasts) = (draw() % 101, draw() % 200);
                for _ in 0..lasts {
                    calls += 1;
                    budget.earn(20);
                    let mut tries = 0;
                    while draw() % 100 < failing && tries < 3 && budget.spend() {
                        tries += 1;
                    }
                    retries += tries;
                }
            }
            assert!(
                retries * 5 <= calls + 5 * SAVED_RETRIES_MAX,
                "seed {seed}: {retries} of {calls}"
            );
        }
    }

    proptest! {
        #[test]
        fn budget_is_never_overdrawn(steps in prop::collection::vec(0..=100_u32, 0..300)) {
            let budget = RetryBudget::default();
            let (mut earned, mut spent) = (SAVED_RETRIES_MAX * RETRY_COST, 0);
            for percent in steps {
                budget.earn(percent);
                earned += percent;
                while percent % 2 == 0 && budget.spend() {
                    spent += RETRY_COST;
                }
                prop_assert!(spent <= earned && budget.left() <= SAVED_RETRIES_MAX);
            }
        }
    }
}
