//! Checks that, for any request and valid policy, route matching selects the same route as the
//! reference implementation.
#![no_main]

use mesh_core::compile;
use mesh_core::route::{RouteSelection, find};
use mesh_fuzz::{matching, policy_state, request};

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Some((asked, policy)) = request::read(data) else { return };
    let Some((file, state)) = policy_state::parsed(policy) else { return };
    let web = "web".parse().expect("a name");
    let web = state.service_id(&web).expect("a mesh");
    for object in &file.objects {
        let routes = compile::routes(&state, object.service()).expect("a mesh");
        let got = match find(&routes, Some(&asked.request(&web))) {
            RouteSelection::Route(route) => Some(route.index),
            RouteSelection::Default => None,
        };
        let want = routes.routes.iter().find(|route| matching::route_matches(route, &asked));
        assert_eq!(got, want.map(|route| route.index), "{asked:?} of {}", routes.service);
    }
});
