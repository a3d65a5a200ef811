use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::path::Spellings;
use crate::policy::{
    AccessMode, Balance, Balancer, Circuit, Fallback, Field, HashKey, HeaderMatch, Hedge,
    HttpMatch, Limit, LimitId, LimitKey, LimitScope, Locality, Method, OnLoss, Outlier, Pattern,
    Percent, QueryMatch, Resilience, Respond, Retry, RetryOn, Route, RouteMatch, RuleId,
    ServicePolicy, Subset, Target, ValueMatch,
};

fn name() -> impl Strategy<Value = String> {
    "s[a-z0-9]{1,4}"
}

fn method() -> impl Strategy<Value = Method> {
    "[A-Z]{1,6}".prop_map(|text| text.parse().unwrap())
}

fn path() -> impl Strategy<Value = PathMatch> {
    prop_oneof![
        Just(PathMatch::Any),
        "(/[a-z0-9'._~$-]{3}){1,3}/?".prop_map(|path| PathMatch::exact(&path).unwrap()),
        "(/[a-z0-9'._~$-]{3}){1,3}/?".prop_map(|path| PathMatch::prefix(&path).unwrap()),
    ]
}

fn value() -> impl Strategy<Value = ValueMatch> {
    let text = || "[!-~]([ -~]{0,8}[!-~])?";
    let both = || (text(), any::<bool>());
    prop_oneof![
        Just(ValueMatch::Present),
        both().prop_map(|(text, ignore_case)| ValueMatch::Exact { text, ignore_case }),
        both().prop_map(|(text, ignore_case)| ValueMatch::Prefix { text, ignore_case }),
        "[a-z]{1,4}[+*?]?".prop_map(|text| ValueMatch::Regex(Pattern::new(&text).unwrap())),
    ]
}

fn headers() -> impl Strategy<Value = Vec<HeaderMatch>> {
    prop::collection::btree_map("[a-z][a-z0-9-]{0,6}", value(), 0..3).prop_map(|pairs| {
        let pairs = pairs.into_iter();
        pairs.map(|(name, value)| HeaderMatch::of(&name, value).unwrap()).collect()
    })
}

fn query() -> impl Strategy<Value = Vec<QueryMatch>> {
    prop::collection::btree_map("[ -~]{1,6}", value(), 0..3).prop_map(|pairs| {
        let pairs = pairs.into_iter();
        pairs.map(|(name, value)| QueryMatch::of(&name, value).unwrap()).collect()
    })
}

fn http() -> impl Strategy<Value = HttpMatch> {
    (prop::collection::vec(method(), 0..3), path(), headers())
        .prop_map(|(methods, path, headers)| HttpMatch { methods, path, headers })
}

fn source() -> impl Strategy<Value = Source> {
    prop_oneof![
        Just(Source::Any),
        (name(), prop::option::of(name())).prop_map(|(service, dc)| Source::Service {
            service: service.parse().unwrap(),
            dc: dc.map(|dc| dc.parse().unwrap()),
        }),
        name().prop_map(|node| Source::Node(node.parse().unwrap())),
        name().prop_map(|s| {
            Source::Spiffe(format!("spiffe://td/ns/default/dc/dc1/svc/{s}").parse().unwrap())
        }),
    ]
}

fn rule() -> impl Strategy<Value = PolicyObject> {
    let from = prop::collection::vec(source(), 1..4);
    let http = prop::collection::vec(http(), 0..3);
    (any::<bool>(), name(), prop::option::of(name()), from, http, any::<bool>()).prop_map(
        |(allow, service, given, from, http, audit)| {
            let kind = if allow { RuleKind::Allow } else { RuleKind::Deny };
            let named = given.is_some();
            let name = given.as_deref().unwrap_or("x").parse().unwrap();
            let id = RuleId { kind, service: service.parse().unwrap(), name };
            let mode = if audit { Mode::Audit } else { Mode::Enforce };
            let mut rule = Rule { id, named, from, http, mode, origin: Origin::default() };
            if !named {
                rule.id.name = content_name(&rule);
            }
            PolicyObject::Rule(rule)
        },
    )
}

fn limit() -> impl Strategy<Value = PolicyObject> {
    let rate = (1..=1_000_000_u32, prop::sample::select(vec!["s", "m", "h"]))
        .prop_map(|(count, time)| format!("{count}/{time}").parse().unwrap());
    let scope = prop::sample::select(vec![
        LimitScope::Host,
        LimitScope::Mesh(OnLoss::Share),
        LimitScope::Mesh(OnLoss::Open),
        LimitScope::Mesh(OnLoss::Closed),
    ]);
    let key = prop_oneof![
        Just(LimitKey::Identity),
        Just(LimitKey::Route),
        "[a-z][a-z0-9-]{0,6}".prop_map(LimitKey::Header),
    ];
    let burst = prop::option::of(1..=1_000_000_u32);
    let key = prop::collection::vec(key, 0..3);
    (name(), name(), rate, burst, scope, key, prop::collection::vec(http(), 0..3)).prop_map(
        |(service, name, rate, burst, scope, key, http)| {
            let id = LimitId { service: service.parse().unwrap(), name: name.parse().unwrap() };
            let origin = Origin::default();
            PolicyObject::Limit(Limit { id, named: true, rate, burst, scope, key, http, origin })
        },
    )
}

fn resilience() -> impl Strategy<Value = Resilience> {
    let ms = || 1..=3_600_000_u64;
    let on = prop_oneof![
        prop::sample::select(RetryOn::NAMED.map(|(_, on)| on).to_vec()),
        (400..=599_u16).prop_map(RetryOn::Status),
    ];
    let retry = (prop::collection::btree_set(on, 0..4), 0..=10_u32, ms(), 0..=100_u32).prop_map(
        |(mut on, attempts, backoff_ms, budget_percent)| {
            on.insert(RetryOn::Connect);
            let unsafe_methods = true;
            Retry { attempts, on, backoff_ms, budget_percent, unsafe_methods, ..Retry::default() }
        },
    );
    let hedge = (ms(), 1..=3_u32).prop_map(|(after_ms, max)| Hedge { after_ms, max });
    let times = prop::array::uniform3(prop::option::of(ms()));
    (times, prop::option::of(retry), prop::option::of(hedge)).prop_map(
        |([per_try_timeout_ms, idle_timeout_ms, stream_timeout_ms], retry, hedge)| Resilience {
            per_try_timeout_ms,
            idle_timeout_ms,
            stream_timeout_ms,
            retry: retry.map(Box::new),
            hedge,
            ..Resilience::default()
        },
    )
}

/// Adds the settings that only a service can have to `resilience`.
fn with_service_settings(resilience: Resilience) -> impl Strategy<Value = Resilience> {
    let outlier = (0..=9_u32, 0..=100_u32).prop_map(|(consecutive_5xx, max_ejected_percent)| {
        Outlier { consecutive_5xx, max_ejected_percent, ..Outlier::default() }
    });
    let answer = (200..=599_u16, "[^\\p{Cc}]{0,8}").prop_map(|(status, body)| {
        let body = if matches!(status, 204 | 205 | 304) { String::new() } else { body };
        let headers = vec![Field::new("x-a", "b").unwrap()];
        Fallback::Answer(Respond { status, body, headers })
    });
    let fallback = prop_oneof![
        Just(None),
        answer.prop_map(Some),
        name().prop_map(|name| Some(Fallback::Service(name.parse().unwrap()))),
    ];
    let circuit = (1..=9_u32, fallback).prop_map(|(max_requests, fallback)| Circuit {
        max_requests,
        fallback,
        ..Circuit::default()
    });
    (prop::option::of(outlier), prop::option::of(circuit), any::<bool>()).prop_map(
        move |(outlier, circuit, adaptive)| Resilience {
            outlier: outlier.map(Box::new),
            circuit: circuit.map(Box::new),
            adaptive,
            ..resilience.clone()
        },
    )
}

fn route() -> impl Strategy<Value = Route> {
    let target = (prop::option::of(name()), prop::option::of(name()), 1..=1_000_000_u32).prop_map(
        |(service, subset, weight)| Target {
            service: service.map(|s| s.parse().unwrap()),
            subset: subset.map(|s| s.parse().unwrap()),
            weight,
        },
    );
    let to = prop::collection::vec(target, 1..3);
    let from = prop::collection::vec(source(), 0..3);
    let matches = (http(), query(), from).prop_map(|(http, query, from)| {
        let HttpMatch { methods, path, headers } = http;
        RouteMatch { path, methods, headers, query, from }
    });
    let timeout = prop::option::of(1..=3_600_000_u64);
    (matches, to, timeout, route_action::steering(), resilience()).prop_map(
        |(matches, to, timeout_ms, steering, resilience)| Route {
            matches,
            to: if steering.answer.is_none() { to } else { Vec::new() },
            timeout_ms,
            resilience,
            steering,
            origin: Origin::default(),
        },
    )
}

fn balance() -> impl Strategy<Value = Balance> {
    let key = prop_oneof![
        Just(HashKey::Caller),
        name().prop_map(HashKey::Header),
        (name(), prop::option::of(1_000..=3_600_000_u64))
            .prop_map(|(name, ttl_ms)| HashKey::Cookie { name, ttl_ms }),
    ];
    let by = prop_oneof![
        prop::sample::select(vec![
            Balancer::Ewma,
            Balancer::RoundRobin,
            Balancer::LeastRequest,
            Balancer::Random,
        ]),
        key.clone().prop_map(Balancer::RingHash),
        key.prop_map(Balancer::Maglev),
    ];
    let spill = (1..=100_u32).prop_map(|spill_percent| Locality { spill_percent });
    let slow_start = prop::option::of(1_000..=3_600_000_u64);
    (by, slow_start, 0..=100_u32, prop::option::of(spill)).prop_map(
        |(by, slow_start_ms, panic_percent, locality)| Balance {
            by,
            slow_start_ms,
            panic_percent,
            locality,
        },
    )
}

fn service() -> impl Strategy<Value = ServicePolicy> {
    let protocol = prop::option::of(prop::sample::select(Protocol::ALL.to_vec()));
    let text = "[^\\p{Cc}]{1,8}";
    let meta = prop::collection::btree_map(text, text, 1..4).prop_map(|meta| Subset { meta });
    let trace = prop::option::of((0..=1_000_000_u32).prop_map(|n| Percent::try_from(n).unwrap()));
    let access =
        prop_oneof![Just(None), Just(Some(AccessMode::Audit)), Just(Some(AccessMode::Enforce))];
    (
        name(),
        protocol,
        prop::option::of(1..=3_600_000_u64),
        prop::option::of(1..=60_000_u64),
        (access, balance(), prop::option::of(route_action::fault()), trace),
        prop::collection::btree_map(name(), meta, 0..3),
        prop::collection::vec(route(), 0..3),
        resilience().prop_flat_map(with_service_settings),
    )
        .prop_map(
            |(
                name,
                protocol,
                timeout_ms,
                connect_timeout_ms,
                (access, balance, fault, trace),
                subsets,
                routes,
                resilience,
            )| {
                ServicePolicy {
                    service: name.parse().unwrap(),
                    protocol,
                    timeout_ms,
                    connect_timeout_ms,
                    access,
                    balance,
                    resilience,
                    fault,
                    trace,
                    path_allows: Spellings { slash: timeout_ms.is_some(), semicolon: false },
                    subsets: subsets
                        .into_iter()
                        .map(|(s, body)| (s.parse().unwrap(), body))
                        .collect(),
                    routes,
                    origin: Origin::default(),
                }
            },
        )
}

/// Generates the contents of one file: distinct services, followed by rules and limits.
fn objects() -> impl Strategy<Value = Vec<PolicyObject>> {
    let services = prop::collection::vec(service(), 0..3);
    let rules = prop::collection::vec(prop_oneof![3 => rule(), 1 => limit()], 0..5);
    (services, rules).prop_map(|(services, rules)| {
        let services: BTreeMap<String, ServicePolicy> =
            services.into_iter().map(|s| (s.service.to_string(), s)).collect();
        services.into_values().map(PolicyObject::Service).chain(rules).collect()
    })
}

/// `text` with some characters replaced, removed or repeated.
fn mutated(text: &str, edits: &[(usize, u8, char)]) -> String {
    let mut chars: Vec<char> = text.chars().collect();
    for (at, kind, c) in edits {
        let at = at % chars.len().max(1);
        match kind % 4 {
            0 if at < chars.len() => chars[at] = *c,
            1 if at < chars.len() => drop(chars.remove(at)),
            2 => chars.truncate(at),
            _ => chars.insert(at.min(chars.len()), *c),
        }
    }
    chars.into_iter().collect()
}

proptest! {
    #[test]
    fn printed_objects_parse_back(objects in objects()) {
        let text = print(&objects);
        let file = parse("a", &text);
        prop_assert!(file.is_ok(), "{}\n{}", text, file.unwrap_err()[0]);
        prop_assert_eq!(without_origins(file.unwrap().objects), objects);
    }

    #[test]
    fn arbitrary_text_never_panics(text in "(?s).{0,200}") {
        if let Err(errors) = parse("a", &text) {
            prop_assert!(!errors.is_empty());
            prop_assert!(errors.iter().all(|e| e.line >= 1 && e.column >= 1 && e.width >= 1));
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        let _ = parse_bytes("a", &bytes);
    }

    #[test]
    fn syntax_heavy_text_never_panics(
        pieces in prop::collection::vec(prop::sample::select(vec![
            "[", "]", "[[", "]]", "{", "}", "=", ".", ",", "\n", "\r\n", "\"", "'", "\"\"\"", "#",
            " ", "service", "allow", "limit", "a", "route", "from", "to", "1", "nan", "1979-05-27", "true",
            "\\", "\u{0}", "é",
        ]), 0..60)
    ) {
        let _ = parse("a", &pieces.concat());
    }

    #[test]
    fn mutated_files_fail_or_round_trip(
        edits in prop::collection::vec((any::<usize>(), any::<u8>(), prop_oneof![
            prop::sample::select("[]{}=.,\"'#\n\r \\\u{0}é1-".chars().collect::<Vec<_>>()),
            any::<char>(),
        ]), 1..6)
    ) {
        let text = mutated(FULL, &edits);
        match parse("a", &text) {
            // A file that is still valid must round-trip, and must not make the checks panic.
            Ok(file) => {
                let again = parse("a", &print(&file.objects)).unwrap();
                prop_assert_eq!(without_origins(again.objects), without_origins(file.objects.clone()));
                let _ = check(&[file]);
            }
            Err(errors) => {
                let lines = text.split('\n').count();
                prop_assert!(errors.iter().all(|e| (e.line as usize) <= lines.max(1)));
                for error in &errors {
                    let _ = error.to_string();
                }
            }
        }
    }
}
