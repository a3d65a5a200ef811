//! Rules with `user`, `claims` and `client`.

use super::*;
use crate::policy::{EndUser, ProxyOptions};

const OPEN: &str = "[[allow.orders]]\nfrom = ['web']\n";

fn conditional_access(rules: &str) -> ServiceAccess {
    let mut world = World::new();
    world.level(4);
    let table = "[service.orders]\nprotocol = 'http'\ntrusted_proxies = ['web']\n\
        users = { staff = { keys = 'staff' }, guest = { keys = 'guest' } }\n";
    world.policy("orders.toml", &format!("{table}{rules}"));
    crate::compile::access(&world.state, &name("orders")).unwrap()
}

/// `user` is a source followed by groups. An empty `user` or `client` is absent.
fn status(access: &ServiceAccess, caller: &str, user: &[&str], client: &str) -> u16 {
    let user = user.split_first().map(|(source, groups)| EndUser {
        sources: vec![name(source)],
        subject: "ann".to_owned(),
        claims: [("groups".to_owned(), groups.iter().map(ToString::to_string).collect())].into(),
    });
    let context = RequestContext { user: user.as_ref(), client: client.parse().ok() };
    let request = AccessRequest { caller: &service(caller), http: get("/", &[]) };
    match (decide_with(access, &request, context).allowed, needs_user(access, &request, context)) {
        (_, true) => 401,
        (true, false) => 200,
        (false, false) => 403,
    }
}

#[test]
fn allow_needs_all_of_its_conditions() {
    let access = conditional_access(&format!(
        "{OPEN}user = ['staff']\nclaims = {{ groups = 'ops' }}\nclient = ['10.0.0.0/8']"
    ));
    let cases: [(&str, &[&str], &str, u16); 10] = [
        ("web", &["staff", "dev", "ops"], "10.0.0.1", 200),
        ("web", &["staff", "ops"], "::ffff:10.0.0.1", 200),
        ("job", &["staff", "ops"], "10.0.0.1", 403),
        ("web", &["guest", "ops"], "10.0.0.1", 403),
        ("web", &["staff", "dev"], "10.0.0.1", 403),
        ("web", &["staff", "ops"], "192.0.2.1", 403),
        ("web", &["staff", "ops"], "", 403),
        ("web", &[], "10.0.0.1", 401),
        ("web", &[], "192.0.2.1", 403),
        ("job", &[], "10.0.0.1", 403),
    ];
    for (caller, user, client, want) in cases {
        assert_eq!(status(&access, caller, user, client), want, "{caller} {user:?} {client}");
    }
}

#[test]
fn deny_matches_what_is_unknown() {
    let (claims, net) = ("claims = { groups = 'banned' }", "client = ['10.0.0.0/8']");
    let cases: [(&str, &[&str], &str, u16); 9] = [
        (claims, &["staff", "ops"], "", 200),
        (claims, &["staff", "ops", "banned"], "", 403),
        (claims, &[], "", 401),
        ("user = ['guest']", &["staff"], "", 200),
        ("user = ['guest']", &[], "", 401),
        (net, &[], "192.0.2.1", 200),
        (net, &[], "10.0.0.1", 403),
        (net, &[], "", 403),
        ("", &[], "", 403),
    ];
    for (keys, user, client, want) in cases {
        let access = conditional_access(&format!("{OPEN}[[deny.orders]]\nfrom = ['*']\n{keys}"));
        assert_eq!(status(&access, "web", user, client), want, "{keys} {user:?} {client}");
    }
}

#[test]
fn older_agent_denies_only_the_callers_with_conditions() {
    let access = conditional_access(
        "[[allow.orders]]\nfrom = ['job', 'cart']\n\
         [[allow.orders]]\nfrom = ['web']\nclient = ['10.0.0.0/8']\n\
         [[deny.orders]]\nfrom = ['cart']\nclient = ['10.0.0.0/8']\n\
         [[limit.orders]]\nrate = '1/s'\nkey = ['client', 'identity']\n",
    );
    let older = access.for_older_agent(&ProxyOptions::DEFAULT).unwrap();
    assert_eq!(["job", "web", "cart"].map(|from| status(&older, from, &[], "")), [200, 403, 403]);
    assert_eq!(older.limits[0].key, [LimitKey::Identity]);
    assert_eq!(older.for_older_agent(&ProxyOptions::DEFAULT), None);
}
