//! Measures how often a good canary is rolled back.

#[test]
#[ignore = "a measurement that takes minutes"]
fn under_one_in_a_thousand_good_canaries_is_rolled_back() {
    // At each of three request rates.
    super::check_good_canaries(3_400);
}
