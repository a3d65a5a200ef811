//! A short version of the scale test, with all phases but few agents.

use std::time::Duration;

use mesh_tests::has;
use mesh_tests::long::scale::{NEEDS, Options, Phase, run};

use crate::acquire_all_slots;

#[test]
fn thirty_agents_get_every_change_and_reconnect() {
    let _turn = acquire_all_slots();
    if !has(NEEDS) {
        return;
    }
    let options = Options {
        agents: 30,
        services: 6,
        instances: 60,
        servers: 3,
        rounds: 2,
        idle: Duration::from_secs(1),
        away: Duration::ZERO,
        limit: Duration::from_secs(150),
        rates: vec![50, 200],
        server_cores: 0.0,
        phases: Phase::ALL.into(),
    };
    let outcome = run(&options);
    println!("measured: {}", outcome.figures);
    assert!(outcome.failures.is_empty(), "{:#?}", outcome.failures);
}
