//! Tests of virtual IP allocation.

use std::net::Ipv4Addr;

use super::*;

/// Returns a world at a feature level that supports virtual IPs.
fn world() -> World {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    world.level(2);
    world
}

fn address(world: &World, service: &str) -> Option<Ipv4Addr> {
    world.state.address_of(&name(service))
}

#[test]
fn service_gets_and_keeps_its_own_address() {
    let mut world = world();
    assert_eq!(address(&world, "web"), None);
    world.host("n-1", "i-1", "web", &[]);
    world.policy("a.toml", "[external.mail]\nhosts = [\"mail.example.com:25\"]\n");
    let (web, mail) = (address(&world, "web"), address(&world, "mail"));
    assert_eq!(web, Some(Ipv4Addr::new(127, 64, 0, 1)));
    assert_eq!(
        mail,
        Some(Ipv4Addr::new(127, 64, 0, 2)),
        "a service with only policy gets an address"
    );
    world.host("n-1", "i-2", "web", &[]);
    assert_eq!(address(&world, "web"), web, "another instance changes nothing");

    world.apply_ok(&agent("n-1"), sync("n-1", vec![], &["i-1", "i-2"]));
    assert_eq!(address(&world, "web"), None, "there is no such service");
    world.host("n-1", "i-3", "orders", &[]);
    assert_eq!(
        address(&world, "orders"),
        Some(Ipv4Addr::new(127, 64, 0, 3)),
        "addresses are not reused"
    );
    world.host("n-1", "i-1", "web", &[]);
    assert_eq!(address(&world, "web"), web, "applications may have cached the address");
}

#[test]
fn existing_services_get_addresses_when_level_rises() {
    let mut world = World::new();
    world.node("n-1", &["*"], 1);
    world.host("n-1", "i-1", "web", &[]);
    assert_eq!(address(&world, "web"), None);
    assert_eq!(world.state.level(), 1, "older releases can read the state");
    world.level(2);
    assert!(address(&world, "web").is_some());
    assert_eq!(world.state.level(), 2);
}

#[test]
fn addresses_are_not_reused_after_restore() {
    let mut world = world();
    world.host("n-1", "i-1", "web", &[]);
    let backup = world.state.clone();
    world.host("n-1", "i-2", "orders", &[]);
    let orders = address(&world, "orders");
    world.apply_ok(&admin(), restore(5, &backup));
    assert_eq!(address(&world, "orders"), None);
    world.host("n-1", "i-3", "cache", &[]);
    world.host("n-1", "i-2", "orders", &[]);
    assert_eq!(address(&world, "orders"), orders);
    assert_ne!(address(&world, "cache"), orders);

    // A server that recovers alone may not know the latest addresses.
    let mut alone = backup.recovered(&name("ctl-1"), 9, 1).unwrap();
    assert_eq!(alone.address_of(&name("web")), backup.address_of(&name("web")));
    let next = sync("n-1", vec![spec("i-9", "billing", &[])], &[]);
    alone.apply(2, &crate::command::Command { at: START, by: agent("n-1"), kind: next });
    let billing = alone.address_of(&name("billing"));
    assert_eq!(
        billing,
        Some(Ipv4Addr::new(127, 64, 16, 2)),
        "addresses that may have been allocated are skipped"
    );
}
