#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::policy::text::{parse, print};
use crate::policy::{Field, PolicyObject, Respond};

fn service(keys: &str) -> Result<Resilience, String> {
    let text = format!("[service.a]\nprotocol = \"http\"\n{keys}\n");
    let file = parse("a", &text).map_err(|errors| errors[0].message.clone())?;
    let again = parse("a", &print(&file.objects)).unwrap();
    let of = |objects: &[PolicyObject]| match &objects[0] {
        PolicyObject::Service(policy) => policy.resilience.clone(),
        other => panic!("no service: {other:?}"),
    };
    assert_eq!(of(&again.objects), of(&file.objects), "printed: {}", print(&file.objects));
    Ok(of(&file.objects))
}

#[test]
fn empty_tables_get_defaults() {
    assert_eq!(service("").unwrap(), Resilience::default());
    let all = "retry = {}\noutlier = {}\ncircuit = {}\nhedge = { after = \"50ms\" }";
    let want = Resilience {
        retry: Some(Box::default()),
        hedge: Some(Hedge { after_ms: 50, max: 1 }),
        outlier: Some(Box::default()),
        circuit: Some(Box::default()),
        ..Resilience::default()
    };
    assert_eq!(service(all).unwrap(), want);
}

#[test]
fn every_key_is_read() {
    let found = service(
        "per_try_timeout = \"1s\"\nidle_timeout = \"1m\"\nstream_timeout = \"24h\"\nconcurrency = \"adaptive\"\n\
         retry = { attempts = 3, on = [\"refused\", \"reset\", \"timeout\", \"5xx\", \"429\", \
         \"unavailable\"], backoff = \"10ms\", max_backoff = \"1s\", budget = \"30%\", \
         unsafe_methods = true, replay = \"128KiB\" }\n\
         outlier = { consecutive_5xx = 1, consecutive_gateway = 2, consecutive_local = 0, \
         success_rate = \"80%\", success_calls = 10, interval = \"5s\", eject = \"1s\", \
         max_eject = \"1m\", max_ejected = \"10%\" }\n\
         circuit = { max_requests = 1, max_pending = 0, max_connections = 2, open_at = \"50%\", \
         open_calls = 5, open_for = \"1s\", probes = 1, fallback = { status = 200, body = \"x\", \
         headers = { a = \"b\" } } }",
    )
    .unwrap();
    assert_eq!((found.idle_timeout_ms, found.stream_timeout_ms), (Some(60_000), Some(86_400_000)));
    let retry = found.retry.unwrap();
    let on = [
        RetryOn::Connect,
        RetryOn::Reset,
        RetryOn::Timeout,
        RetryOn::ServerError,
        RetryOn::Status(429),
        RetryOn::Grpc(14),
    ];
    assert_eq!(retry.on, BTreeSet::from(on));
    assert_eq!((retry.attempts, retry.budget_percent, retry.replay_kib), (3, 30, 128));
    let outlier = found.outlier.unwrap();
    assert_eq!((outlier.consecutive_local, outlier.success_percent), (0, 80));
    let circuit = found.circuit.unwrap();
    let headers = vec![Field::new("a", "b").unwrap()];
    let answer = Fallback::Answer(Respond { status: 200, body: "x".to_owned(), headers });
    assert_eq!((circuit.open_percent, circuit.fallback), (50, Some(answer)));
    let other = service("circuit = { fallback = { service = \"b\" } }").unwrap().circuit.unwrap();
    assert_eq!(other.fallback, Some(Fallback::Service("b".parse().unwrap())));
}

#[test]
fn default_maximum_never_lowers_explicit_value() {
    for (keys, want) in [
        ("eject = \"1m\"", (60_000, 300_000)),
        ("eject = \"10m\"", (600_000, 600_000)),
        ("eject = \"10m\", max_eject = \"1m\"", (600_000, 60_000)),
    ] {
        let found = service(&format!("outlier = {{ {keys} }}")).unwrap().outlier.unwrap();
        assert_eq!((found.eject_ms, found.max_eject_ms), want, "{keys}");
    }
    for (keys, want) in [
        ("backoff = \"10ms\"", (10, 250)),
        ("backoff = \"1s\"", (1_000, 1_000)),
        ("backoff = \"1s\", max_backoff = \"10ms\"", (1_000, 10)),
    ] {
        let found = service(&format!("retry = {{ {keys} }}")).unwrap().retry.unwrap();
        assert_eq!((found.backoff_ms, found.max_backoff_ms), want, "{keys}");
    }
}

#[test]
fn errors_describe_the_problem() {
    let cases = [
        ("retry = { attempts = 11 }", "attempts is 11, expected a number from 0 to 10"),
        (
            "retry = { budget = \"101%\" }",
            "budget is \"101%\", expected a percentage from \"0%\" to",
        ),
        ("retry = { budget = 0.2 }", "budget is 0.2, expected \"0.2%\" or \"20%\", whichever"),
        ("retry = { budget = 2.5 }", "budget is 2.5, expected a percentage without decimals"),
        ("retry = { replay = \"100B\" }", "replay is \"100B\", expected a whole number of KiB"),
        ("retry = { replay = \"2MiB\" }", "replay is \"2MiB\", expected \"0KiB\" to \"1024KiB\""),
        ("retry = { unsafe_methods = 1 }", "unsafe_methods is 1, expected true or false"),
        (
            "retry = { on = [\"200\"] }",
            "on is \"200\", expected a status from 400 to 599, or one of connect, reset,",
        ),
        (
            "retry = { on = [\"unavailable\"] }",
            "retry.on has a gRPC status, but gRPC calls are always POST: also set unsafe_methods",
        ),
        ("hedge = {}", "hedge has no after, expected such as \"50ms\""),
        ("outlier = { eject = \"2h\" }", "eject is \"2h\", expected 1ms to 1h"),
        ("circuit = { max_requests = 0 }", "max_requests is 0, expected a number from 1"),
        ("circuit = { open = 1 }", "unknown key \"open\""),
        (
            "circuit = { fallback = { service = \"b\", status = 200 } }",
            "fallback has both a service and a fixed response, expected one of them",
        ),
        (
            "circuit = { fallback = { headers = { content-length = \"1\" } } }",
            "header \"content-length\" may not be changed: it controls how the message is framed or sent",
        ),
        (
            "circuit = { fallback = { status = 204, body = \"x\" } }",
            "a 204 response cannot have a body",
        ),
        ("concurrency = \"much\"", "concurrency is \"much\", expected \"adaptive\" or \"fixed\""),
    ];
    for (text, want) in cases {
        let found = service(text).unwrap_err();
        assert!(found.starts_with(want), "{text}: {found}");
    }
}
