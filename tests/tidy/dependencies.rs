//! Checks Cargo.lock against the bans in `deny.toml`, without requiring `cargo deny`.

use std::fs;

use super::root;

/// Returns the name and version of every package in Cargo.lock.
fn locked() -> Vec<(String, [u64; 3])> {
    let lock: toml::Table = fs::read_to_string(root().join("Cargo.lock")).unwrap().parse().unwrap();
    let of = |package: &toml::Value| {
        let text = |key: &str| package[key].as_str().unwrap().to_owned();
        (text("name"), version(&text("version")))
    };
    lock["package"].as_array().unwrap().iter().map(of).collect()
}

/// Parses major, minor and patch, ignoring any pre-release or build suffix.
fn version(text: &str) -> [u64; 3] {
    let plain = text.split(['-', '+']).next().unwrap();
    let parts: Vec<u64> = plain.split('.').map(|part| part.parse().unwrap()).collect();
    parts.try_into().unwrap_or_else(|_| panic!("{text:?} is no version of three numbers"))
}

/// Returns whether `spec`, such as `h2` or `rand:>=0.9.0,<0.9.3`, matches this version of `name`.
fn means(spec: &str, name: &str, found: [u64; 3]) -> bool {
    let (of, bounds) = spec.split_once(':').unwrap_or((spec, ""));
    let within = |bound: &str| match (bound.strip_prefix(">="), bound.strip_prefix('<')) {
        (Some(least), _) => found >= version(least),
        (_, Some(end)) => found < version(end),
        (None, None) => panic!("{spec:?}: a bound is >=VERSION or <VERSION"),
    };
    of == name && bounds.split(',').filter(|bound| !bound.is_empty()).all(within)
}

#[test]
fn banned_crates_and_versions_are_not_in_the_graph() {
    let deny: toml::Table = fs::read_to_string(root().join("deny.toml")).unwrap().parse().unwrap();
    let locked = locked();
    for ban in deny["bans"]["deny"].as_array().unwrap() {
        let (spec, reason) = (ban["crate"].as_str().unwrap(), ban["reason"].as_str().unwrap());
        let found = locked.iter().find(|(name, version)| means(spec, name, *version));
        assert_eq!(found, None, "deny.toml bans {spec}: {reason}");
    }
    for single in ["rustls", "hyper", "http", "tokio"] {
        let count = locked.iter().filter(|(name, _)| name == single).count();
        assert_eq!(count, 1, "versions of {single} in Cargo.lock");
    }
}

#[test]
fn bans_mean_what_they_say() {
    let cases = [
        ("h2", "h2", "0.4.20", true),
        ("h2", "h20", "0.4.20", false),
        ("h2:<0.4.16", "h2", "0.4.15", true),
        ("h2:<0.4.16", "h2", "0.4.16", false),
        ("h2:<0.4.16", "h2", "0.10.0", false),
        ("rand:>=0.9.0,<0.9.3", "rand", "0.8.8", false),
        ("rand:>=0.9.0,<0.9.3", "rand", "0.9.2", true),
        ("rand:>=0.9.0,<0.9.3", "rand", "0.9.3", false),
        ("toml:<1.2.2", "toml", "1.2.1+spec-1.1.0", true),
    ];
    for (spec, name, found, want) in cases {
        assert_eq!(means(spec, name, version(found)), want, "{spec} and {name} {found}");
    }
}
