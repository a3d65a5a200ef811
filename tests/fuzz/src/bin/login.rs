//! Fuzzes the targets, cookies and credential headers of a client that knows no secret. It must
//! never become a user, reach a private path, or be redirected anywhere but to the provider.
#![no_main]

use std::sync::{Arc, LazyLock};

use http::Method;
use mesh_auth::fuzzing::{OFFLINE_ISSUER, SAMPLE_POLICY, compile_sample, offline_runtime};
use mesh_auth::{LoginRequest, LoginStep};
use mesh_core::policy::ProxyOptions;
use mesh_core::resource::ServiceEdge;
use mesh_core::secret::ApiKeyIndex;
use mesh_core::time::UnixMillis;
use mesh_fuzz::{path, policy_state};
use mesh_http::message::{Fields, is_name, is_value};

static EDGE: LazyLock<Arc<ServiceEdge>> = LazyLock::new(|| {
    let (_, state) = policy_state::parsed(SAMPLE_POLICY.as_bytes()).expect("a valid policy");
    Arc::new(compile_sample(&state, OFFLINE_ISSUER))
});

// The first line is the target, and the others are headers.
libfuzzer_sys::fuzz_target!(|text: &str| {
    let (target, headers) = text.split_once('\n').unwrap_or((text, ""));
    let mut fields = Fields::new();
    for (name, value) in headers.lines().filter_map(|line| line.split_once(": ")) {
        if is_name(name.as_bytes()) && is_value(value.as_bytes()) {
            // The HTTP server would reject an oversized header too.
            let _taken = fields.append(name.as_bytes(), value.as_bytes());
        }
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.expect("a runtime").block_on(check(target, &mut fields));
});

async fn check(target: &str, fields: &mut Fields) {
    let (auth, now) = (offline_runtime(&EDGE), UnixMillis(1));
    let options = ProxyOptions::default();
    let (settings, keys) = ((&*EDGE, &options), ApiKeyIndex::default());
    let user = auth.authenticate_with_options(settings, &keys, fields, now).await;
    assert!(!matches!(user, Ok(Some(_))));
    let request = LoginRequest {
        method: &Method::GET,
        authority: "shop.test",
        path_and_query: target,
        fields,
    };
    match auth.login_with_options(settings, (&EDGE.sites[0].site, "host"), request, now).await {
        LoginStep::Continue(session) => {
            assert!(session.is_none() && !fields.contains("mesh-user"));
            let sent = target.split('?').next().unwrap_or_default();
            for path in [sent, &path::canonical(sent).expect("an unambiguous path")] {
                assert!(path == "/public" || path.starts_with("/public/"), "{target}");
            }
            let cookies = fields.get_all("cookie").flat_map(|all| all.split(|byte| *byte == b';'));
            for cookie in cookies {
                assert!(!cookie.trim_ascii().starts_with(b"__Host-mesh-session="));
            }
        }
        LoginStep::Respond(response) => {
            assert!(response.fields.iter().all(|(_, value)| is_value(value)));
            let location = response.fields.get("location");
            assert!(location.is_none_or(|url| url.starts_with(b"https://login.test/?")));
        }
        LoginStep::Reject(error) => assert!(error.status().is_client_error(), "{error}"),
    }
}
