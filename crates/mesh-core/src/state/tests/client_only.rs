//! Instances without a port.

use super::*;
use crate::catalog::{Health, InstanceSpec, InvalidInstance};
use crate::compile;

#[test]
fn client_only_instance_needs_level_4_and_is_no_endpoint() {
    let job = InstanceSpec { port: 0, ..spec("job", "web", &[]) };
    let register = || sync("n-1", vec![job.clone(), spec("web-1", "web", &[])], &[]);
    let mut world = World::new();
    world.node("n-1", &["web"], 1);
    world.level(3);
    let early = rejected(world.apply(&agent("n-1"), register()));
    assert_eq!(early, Rejected::Instance(InvalidInstance::Port(name("job"))));

    world.level(4);
    world.apply_ok(&agent("n-1"), register());
    world.apply_ok(&agent("n-1"), set_health("n-1", &[("job", Health::Draining)]));
    assert_eq!(world.state.instances(&name("web")).count(), 2);
    let endpoints = compile::endpoints(&world.state, &name("web")).endpoints;
    assert_eq!(endpoints.iter().map(|one| one.instance.as_str()).collect::<Vec<_>>(), ["web-1"]);
    assert_eq!(world.state.level(), 4, "older releases would route to the instance");
}
