#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;
use crate::policy::text;

#[test]
fn wildcard_matches_one_or_more_labels() {
    let patterns = |host: &str| -> Vec<String> {
        host.parse::<HostPattern>().unwrap().patterns().map(String::from).collect()
    };
    assert_eq!(patterns("A.b.test.:443"), ["a.b.test:443", "*.b.test:443", "*.test:443", "*:443"]);
    let of_address = patterns("192.0.2.7:25");
    assert_eq!(of_address[..3], ["192.0.2.7:25", "192.0.2.7/32:25", "192.0.2.6/31:25"]);
    assert_eq!(of_address[33..], ["0.0.0.0/0:25", "*:25"]);
    assert!(patterns("[2001:db8::7]:25").contains(&patterns("2001:DB8::/32:25")[0]));
    for bad in ["192.0.2.7/24:25", "192.0.2.0/24", "010.0.0.0/8:1", "a.test/24:1"] {
        assert!(bad.parse::<HostPattern>().is_err(), "{bad}");
    }
    for bad in ["*", "*.test", "a.*.test:443", "*a.test:443", "*.:443", "**:1", "*.0.2.7:1", "*:0"]
    {
        assert!(bad.parse::<HostPattern>().is_err(), "{bad}");
    }
    assert!(HostPattern::host("*.test", 443).is_err(), "a client cannot ask for a wildcard");
}

#[test]
fn private_addresses_include_their_other_spellings() {
    let private = "127.0.0.1 0.0.0.0 10.1.2.3 172.16.0.1 192.168.0.1 169.254.169.254 100.100.100.200 \
                   224.0.0.1 :: ::1 fd00:ec2::254 fe80::1 ::ffff:10.0.0.1 64:ff9b::a00:1";
    let public = "203.0.113.7 172.32.0.1 100.128.0.1 2001:db8::1 64:ff9b::cb00:7107";
    for (list, want) in [(private, true), (public, false)] {
        for address in list.split_whitespace() {
            assert_eq!(is_private(address.parse().unwrap()), want, "{address}");
        }
    }
}

#[test]
fn keys_without_effect_are_rejected() {
    let http = "[service.x]\nprotocol = 'http'";
    let cases = [
        ("hosts = ['*.a.test:443']\ntls = true", "with a wildcard"),
        ("hosts = ['*.a.test:443']\nvia = 'e'\nheaders = { a = 'b' }", "with a wildcard"),
        ("hosts = ['a.test:443']\nheaders = { a = 'b' }", "without via"),
        ("hosts = ['a.test:443']\nallow_networks = ['10.0.0.0/8']", "without via or a wildcard"),
        ("source = { name = 'k', service = 'a' }\nvia = 'e'", "together with source"),
        ("hosts = ['a.test:443']\nproxy = 'http://p:3128'", "without via"),
        ("hosts = ['a.test:443']\nvia = 'e'\nproxy = 'http://u:pw@p:1'", "a secret"),
        ("hosts = ['a.test:443']\nvia = 'e'\ntls.certificate = 'caller'", "caller's key"),
        ("hosts = ['a.test:443']\nvia = 'x'", "names itself"),
        ("hosts = ['a.test:443']\nvia = 'e'\nheaders = { a = 'b' }", "has headers, but"),
        (&format!("hosts = ['*:443']\n{http}"), "set protocol = \"tcp\""),
    ];
    for (keys, want) in cases {
        let file = text::parse("x.toml", &format!("[external.x]\n{keys}"));
        let errors = file.map_or_else(|errors| errors, |file| text::check(&[file]));
        assert!(errors.iter().any(|error| error.to_string().contains(want)), "{keys}: {errors:?}");
    }
}
