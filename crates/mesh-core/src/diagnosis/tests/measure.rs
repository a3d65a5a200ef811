//! The long forms of the simulation. See docs/internals/testing.md.

use super::simulation::{DAY, check_incidents, check_quiet_days};

#[test]
#[ignore = "a measurement that takes minutes"]
fn first_cause_is_right_in_a_thousand_incidents() {
    // No rule was refined on these seeds.
    check_incidents(100_000..101_000);
}

#[test]
#[ignore = "a measurement that takes minutes"]
fn quiet_week_raises_no_alarm() {
    check_quiet_days(7, DAY);
}
