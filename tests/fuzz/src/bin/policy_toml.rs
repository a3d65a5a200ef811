//! Fuzzes policy files. Each must be rejected with a position, or else survive a print and parse
//! round trip and compile.
#![no_main]

use mesh_core::limits::DIAGNOSTICS_MAX;
use mesh_core::name::ServiceName;
use mesh_core::path::canonical;
use mesh_core::policy::{PolicyFile, PolicyObject, text};
use mesh_core::resource::RuleKind;
use mesh_core::state::MeshState;
use mesh_core::why::{WhyCaller, WhyHttp, WhyQuery, why};
use mesh_core::{compile, hostfile};
use mesh_fuzz::policy_state;

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let refused = |problems: &[text::Diagnostic]| {
        assert!((1..=DIAGNOSTICS_MAX).contains(&problems.len()), "{} problems", problems.len());
        for problem in problems {
            assert!(problem.line >= 1 && problem.column >= 1, "{problem:?}");
            assert!(!problem.to_string().is_empty());
        }
    };
    if let Err(problems) = hostfile::parse_bytes("host.toml", data) {
        refused(&problems);
    }
    let file = match text::parse_bytes("policy.toml", data) {
        Ok(file) => file,
        Err(problems) => return refused(&problems),
    };
    let printed = text::print(&file.objects);
    let again = text::parse("policy.toml", &printed).expect("printed policy parses");
    assert_eq!(text::print(&again.objects), printed, "printing is stable");
    let problems = text::check(std::slice::from_ref(&file));
    if problems.is_empty() {
        assert_compiles(file);
    } else {
        refused(&problems);
    }
});

/// Checks that every rule of a valid policy compiles, with denies first.
fn assert_compiles(file: PolicyFile) {
    let rules = |service: &_| {
        let of = |object: &&PolicyObject| {
            matches!(object, PolicyObject::Rule(_)) && object.service() == service
        };
        file.objects.iter().filter(of).count()
    };
    let state = policy_state::state(&file);
    let edges = compile::EdgeIndex::new(&state);
    for object in &file.objects {
        let service = object.service();
        let edge = edges.edge(&state, service);
        if let PolicyObject::Site(site) = object {
            let sites = edge.expect("a gateway has an edge").sites;
            assert!(sites.iter().any(|compiled| compiled.site.name == site.name), "{service}");
        }
        let access = compile::access(&state, service).expect("a mesh");
        assert_eq!(access.rules.len(), rules(service), "{service}");
        let allows = access.rules.iter().map(|rule| rule.id.kind == RuleKind::Allow);
        assert!(allows.is_sorted(), "denies first: {service}");
        let routes = compile::routes(&state, service).expect("a mesh");
        for route in &routes.routes {
            let answers = route.steering.answer.is_some();
            assert!(answers || route.backends.iter().any(|to| to.weight > 0), "{service}");
        }
        evaluate_sample_requests(&state, service);
    }
}

/// Checks that matches, rewrites and rules handle sample requests, and that the resulting path is
/// canonical.
fn evaluate_sample_requests(state: &MeshState, service: &ServiceName) {
    let from: ServiceName = "web".parse().expect("a name");
    for path in ["/", "/v2/a?x=1", "/a%41//b/../c?x-canary=%31&&="] {
        let headers =
            ["x-canary", "cookie", "origin"].map(|name| (name.to_owned(), "1".to_owned()));
        let (method, path) = ("GET".to_owned(), path.to_owned());
        let http = Some(WhyHttp { method, path, headers: headers.to_vec() });
        let from = WhyCaller::Service(from.clone());
        // The only possible error is a path that became too long.
        let Ok(answer) = why(state, &WhyQuery { from, to: service.clone(), http }) else {
            continue;
        };
        if let Some(path) = answer.path_after {
            assert_eq!(canonical(&path).as_deref(), Ok(path.as_str()), "{service}");
        }
    }
}
