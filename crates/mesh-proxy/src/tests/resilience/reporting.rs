//! Resilience actions are counted in metrics and appear in the access log.

use super::*;
use crate::tests::paths::take_lines;
use crate::tests::route_actions::apply_routes;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resilience_actions_are_counted_and_logged() {
    let world = World::new().await;
    let ask = async |what: &str| {
        status(&world, &GET.replace("GET / ", &format!("GET /told-{what} "))).await
    };
    let counted = |what: &str| {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &world.n1.registry).unwrap();
        text.lines().any(|line| line.starts_with(what))
    };
    let busy = App::new(|number| AppBehavior::Answer(if number == 0 { 503 } else { 200 })).await;
    deploy(&world, &[&busy], &with_retry(retrying(&[RetryOn::ServerError])));
    assert_eq!(ask("retried").await, 200);
    wait_for_mark("retried").await;
    assert!(counted("mesh_retries_total{dst=\"orders\",reason=\"status\"} 1"));

    let (slow, good) =
        (App::new(|_| AppBehavior::Hang).await, App::new(|_| AppBehavior::Answer(200)).await);
    let hedge = Some(Hedge { after_ms: 20, max: 1 });
    deploy(&world, &[&slow, &good], &Resilience { hedge, ..Resilience::default() });
    while slow.requests() == 0 {
        assert_eq!(ask("hedged").await, 200);
    }
    wait_for_mark("hedged").await;
    assert!(counted("mesh_hedges_total{dst=\"orders\"} "));

    let bad = App::new(|_| AppBehavior::Answer(500)).await;
    let outlier = Outlier { consecutive_5xx: 1, eject_ms: 60_000, ..Outlier::default() };
    deploy(
        &world,
        &[&bad, &good],
        &Resilience { outlier: Some(Box::new(outlier)), ..Resilience::default() },
    );
    while bad.requests() == 0 {
        ask("any").await;
        // Drain the log, because this may take thousands of requests and its capacity is limited.
        take_lines("path", "/told-any");
    }
    until("one endpoint is ejected", || counted("mesh_endpoints_ejected{dst=\"orders\"} 1")).await;
    assert_eq!(ask("ejected").await, 200);
    wait_for_mark("ejected").await;

    let fallback = Some(Fallback::Service(service("local")));
    let (open_percent, open_calls, open_ms) = (50, 2, 60_000);
    let circuit = Circuit { fallback, open_percent, open_calls, open_ms, ..Circuit::default() };
    deploy(&world, &[&bad], &with_circuit(circuit.clone()));
    for _ in 0..2 {
        assert_eq!(ask("any").await, 500);
    }
    until("the circuit is open", || counted("mesh_circuit_open{dst=\"orders\"} 1")).await;
    assert_eq!(ask("fallback").await, 200);
    wait_for_mark("fallback").await;
    assert!(counted("mesh_fallbacks_total{dst=\"orders\",reason=\"circuit_open\"} 1"));
    deploy(&world, &[&bad], &with_circuit(Circuit { fallback: None, ..circuit }));
    assert_eq!(ask("circuit_open").await, 503);
    wait_for_flag("circuit_open").await;

    deploy(&world, &[&good], &Resilience::default());
    let faults = [
        ("abort", "{ status = 418 }", 418),
        ("delay", "{ time = \"1ms\" }", 200),
        ("bandwidth", "\"1MiB/s\"", 200),
    ];
    for (fault, how, status) in faults {
        apply_routes(&world, &format!("[service.orders]\nfault = {{ {fault} = {how} }}"));
        assert_eq!(ask(fault).await, status);
        wait_for_mark(fault).await;
    }
    world.stop().await;
}

/// Waits for the caller's log line for `/told-{flag}` with the error code `flag`.
async fn wait_for_flag(flag: &str) {
    let path = format!("/told-{flag}");
    let is_flagged = |line: &mesh_telemetry::access_log::testing::CapturedLine| {
        line["side"] == "outbound" && line["flags"] == flag
    };
    until(flag, || take_lines("path", &path).iter().any(is_flagged)).await;
}

/// Waits for the caller's log line for `/told-{mark}` with the mark `mark`.
async fn wait_for_mark(mark: &str) {
    let path = format!("/told-{mark}");
    let is_marked = |line: &mesh_telemetry::access_log::testing::CapturedLine| {
        line["side"] == "outbound" && line.get("marks").is_some_and(|marks| marks == mark)
    };
    until(mark, || take_lines("path", &path).iter().any(is_marked)).await;
}
