//! Fuzzes route actions on requests and responses. Paths must stay canonical, headers must stay
//! valid, and headers that frame the message or identify the caller must not change.
#![no_main]

use mesh_agent::fuzzing::Fuzzing;
use mesh_core::compile;
use mesh_core::path::{canonical, host_and_port};
use mesh_core::policy::PathMatch;
use mesh_core::resource::{CompiledRoute, DirectResponse, FieldChanges};
use mesh_fuzz::request::FuzzRequest;
use mesh_fuzz::{matching, policy_state, request};
use mesh_http::message::{Fields, is_value};

/// Some of the headers that policy must not change.
const PROTECTED_HEADERS: [&str; 6] = [
    "host",
    "connection",
    "content-length",
    "transfer-encoding",
    "x-mesh-caller",
    "x-forwarded-for",
];

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((asked, policy)) = request::read(data) else { return };
    let Some((file, state)) = policy_state::parsed(policy) else { return };
    for object in &file.objects {
        let routes = compile::routes(&state, object.service()).expect("a mesh");
        for route in &routes.routes {
            check_redirect(route, &asked);
            if matching::route_matches(route, &asked) {
                check_rewrite(route, &asked);
            }
            check_header_changes(&route.steering.headers.request, &asked);
            check_header_changes(&route.steering.headers.response, &asked);
            let origin = asked.headers.iter().find(|(name, _)| *name == "origin");
            for preflight in [false, true] {
                let cors = route.steering.cors.iter();
                for (name, value) in cors.flat_map(|c| c.fields(origin.map(|(_, v)| *v), preflight))
                {
                    assert!(is_value(value.as_bytes()), "{name}: {value:?}");
                }
            }
        }
    }
});

fn check_redirect(route: &CompiledRoute, asked: &FuzzRequest<'_>) {
    let Some(DirectResponse::Redirect(redirect)) = &route.steering.answer else { return };
    let query = asked.query.map(|query| format!("?{query}")).unwrap_or_default();
    let location = redirect.location("orders.mesh:80", &format!("{}{query}", asked.path));
    assert!(location.ends_with(&query), "{location}");
    let rest = location.strip_suffix(&query).unwrap_or_default();
    let path = match rest.split_once("://") {
        Some((scheme, rest)) => {
            assert!(["http", "https"].contains(&scheme), "{location}");
            let slash = rest.find('/').expect("a path");
            assert!(host_and_port(&rest[..slash]).is_ok(), "{location}");
            &rest[slash..]
        }
        None => rest,
    };
    assert_eq!(canonical(path).as_deref(), Ok(path), "{location}");
}

/// Checks that a rewrite replaces the matched prefix and leaves the rest of the path unchanged.
fn check_rewrite(route: &CompiledRoute, asked: &FuzzRequest<'_>) {
    let Some(rewrite) = &route.steering.rewrite else { return };
    // The only possible error is a path that became too long.
    let Ok(Some(got)) = rewrite.path(&route.matches.path, &asked.path) else { return };
    assert_eq!(canonical(&got).as_deref(), Ok(got.as_str()));
    let to = rewrite.path_prefix.as_deref().expect("it changes the path");
    let named = match &route.matches.path {
        PathMatch::Any | PathMatch::Regex(_) => "",
        PathMatch::Exact(path) => path,
        PathMatch::Prefix(path) => path.trim_end_matches('/'),
    };
    let rest = &asked.path[named.len()..];
    let want =
        if rest.is_empty() { to.to_owned() } else { to.trim_end_matches('/').to_owned() + rest };
    assert_eq!(got, want, "{asked:?}");
}

/// Checks that headers are removed, set and added as the policy specifies, and that setting and
/// removing are idempotent.
fn check_header_changes(changes: &FieldChanges, asked: &FuzzRequest<'_>) {
    // The values of secrets are not part of the policy.
    if changes.set.iter().chain(&changes.add).any(|field| field.secret().is_some()) {
        return;
    }
    let mut fields = Fields::new();
    for (name, value) in &asked.headers {
        // Skip invalid headers, which the HTTP server would reject too.
        let _taken = fields.append(name.as_bytes(), value);
    }
    let pairs = |fields: &Fields| -> Vec<(String, Vec<u8>)> {
        fields.pairs().map(|(name, value)| (name.to_owned(), value.to_vec())).collect()
    };
    let before = pairs(&fields);
    assert!(Fuzzing::change(&mut fields, changes), "headers from policy are valid");
    let after = pairs(&fields);
    let set: Vec<_> = changes.set.iter().map(|field| field.name()).collect();
    let removed: Vec<_> = changes.remove.iter().map(|name| name.as_str()).collect();
    let stays = |name: &String| !set.contains(&&**name) && !removed.contains(&&**name);
    let mut want: Vec<_> = before.iter().filter(|(name, _)| stays(name)).cloned().collect();
    for field in changes.set.iter().chain(&changes.add) {
        want.push((field.name().to_owned(), field.value().as_bytes().to_vec()));
    }
    assert_eq!(after, want);
    let ours = |all: &[(String, Vec<u8>)]| -> Vec<_> {
        all.iter().filter(|(name, _)| PROTECTED_HEADERS.contains(&&**name)).cloned().collect()
    };
    assert_eq!(ours(&after), ours(&before));
    if changes.add.is_empty() {
        assert!(Fuzzing::change(&mut fields, changes));
        let again: std::collections::BTreeSet<_> = pairs(&fields).into_iter().collect();
        assert_eq!(again, after.into_iter().collect());
    }
}
