//! How many of a service's calls may be retries, so that trying again never doubles what broke it.
//!
//! Each call earns a part of a retry, each retry costs a whole one (the retry budget of Finagle).

use std::sync::atomic::{AtomicU32, Ordering};

use crate::retry::Price;

/// Retries of a service that may be saved up for a storm.
pub const SAVED_RETRIES_MAX: u32 = 10;

/// What is left to be spent on retries, in hundredths of one. All workers share it.
#[derive(Debug)]
pub struct Budget(AtomicU32);

impl Default for Budget {
    fn default() -> Self {
        Self(AtomicU32::new(SAVED_RETRIES_MAX * ONE))
    }
}

impl Budget {
    /// A call begins that is no retry; `percent` is what it earns.
    pub fn earn(&self, percent: u32) {
        let more = |left: u32| Some(left.saturating_add(percent).min(SAVED_RETRIES_MAX * ONE));
        let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, more);
    }

    /// Takes what one retry costs; `false` if there is not so much left.
    pub fn spend(&self) -> bool {
        let less = |left: u32| left.checked_sub(ONE);
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }

    /// Pays for another try; `false` if there is not so much left. A fleet that refuses everything is not
    /// asked three times as often for that.
    pub fn pay(&self, price: Price) -> bool {
        price == Price::Nothing || self.spend()
    }

    /// Whole retries left.
    pub fn left(&self) -> u32 {
        self.0.load(Ordering::Relaxed) / ONE
    }
}

const ONE: u32 = 100;

#[cfg(test)]
mod tests {
    use mesh_core::hash::GOLDEN;
    use mesh_core::resource::Retry;
    use proptest::prelude::*;

    use super::*;
    use crate::balance::split_mix;
    use crate::retry::{Failed, Outcome, again};

    #[test]
    fn a_storm_grows_by_the_budget_and_no_more() {
        let budget = Budget::default();
        let mut sent = 0;
        for _ in 0..10_000 {
            budget.earn(20);
            // every try fails, and each caller would try twice more
            sent += 1 + u32::from(budget.spend()) + u32::from(budget.spend());
        }
        assert!((11_990..=12_000 + SAVED_RETRIES_MAX).contains(&sent), "{sent} were sent");
    }

    #[test]
    fn a_fleet_that_refuses_everything_is_asked_a_fifth_more() {
        for (outcome, all_refuse) in [(Outcome::Unseen, true), (Outcome::Crowded, false)] {
            let budget = Budget::default();
            let more = |number: u32| {
                let tried =
                    Failed { number, outcome, is_whole: true, may_repeat: false, all_refuse };
                again(None, tried).is_some_and(|price| budget.pay(price))
            };
            let call = |_| {
                budget.earn(Retry::BUDGET_PERCENT);
                1 + (0..2).take_while(|number| more(*number)).count() as u32
            };
            let sent: u32 = (0..10_000).map(call).sum();
            let bound = 11_990..=12_000 + SAVED_RETRIES_MAX;
            assert!(bound.contains(&sent), "{outcome:?}: {sent} were sent");
        }
    }

    /// Endpoints that fail in turns, for as long as it takes: whatever part of them does, and however
    /// often that changes, a hundred calls are a hundred and twenty at most, but for what was saved.
    #[test]
    fn flapping_endpoints_get_no_more_than_the_budget() {
        for seed in 0..200_u64 {
            let budget = Budget::default();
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
        fn nobody_spends_what_is_not_there(steps in prop::collection::vec(0..=100_u32, 0..300)) {
            let budget = Budget::default();
            let (mut earned, mut spent) = (SAVED_RETRIES_MAX * ONE, 0);
            for percent in steps {
                budget.earn(percent);
                earned += percent;
                while percent % 2 == 0 && budget.spend() {
                    spent += ONE;
                }
                prop_assert!(spent <= earned && budget.left() <= SAVED_RETRIES_MAX);
            }
        }
    }
}
