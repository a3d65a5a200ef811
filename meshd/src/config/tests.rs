#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use super::*;

fn resolve(text: &str) -> Result<Config, ConfigError> {
    Config::resolve(&Config::settings("meshd.toml", text)?, "ctl-1.corp.example")
}

#[test]
fn an_empty_file_gives_the_defaults() {
    let config = resolve("").unwrap();
    assert_eq!(config.name.as_str(), "ctl-1");
    assert_eq!(config.api_address, "ctl-1.corp.example:7300");
    assert_eq!(config.kek, KekSource::File("/etc/mesh/kek".into()));
    assert_eq!(config.checkpoint_every, 50_000);
    assert_eq!(config.profile, Timing::Lan);
}

#[test]
fn uncommented_sample_is_a_valid_settings_file() {
    let sample = Config::sample();
    assert!(sample.contains("\n#api = \"[::]:7300\"\n"), "{sample}");
    let lines = sample.lines().map(|line| match line.strip_prefix('#') {
        Some(set) if !set.starts_with(' ') => set,
        Some(_) | None => line,
    });
    let config = resolve(&lines.collect::<Vec<_>>().join("\n")).unwrap();
    assert_eq!((config.api_address.as_str(), config.limits.watches), ("ctl-1:7300", 4_096));
}

#[test]
fn settings_are_read() {
    let text = "name = \"a\"\napi = \"127.0.0.1:9\"\nkek_file = \"credential\"\nprofile = \"wan\"\n\
        heartbeat = \"200ms\"\nlease = \"1s\"\n[limits]\nwatches = 7\n";
    let config = resolve(text).unwrap();
    assert_eq!(config.api_address, "127.0.0.1:9");
    assert_eq!(config.kek, KekSource::Credential);
    assert_eq!((config.profile, config.limits.watches), (Timing::Wan, 7));
    assert_eq!(config.heartbeat.as_millis(), 200);
}

#[test]
fn feature_level_must_be_supported() {
    assert_eq!(resolve("").unwrap().feature_level, FEATURE_LEVEL);
    for (level, good) in [(0, false), (1, true), (FEATURE_LEVEL, true), (FEATURE_LEVEL + 1, false)]
    {
        let config = resolve(&format!("feature_level = {level}")).ok();
        assert_eq!(config.map(|config| config.feature_level), good.then_some(level), "{level}");
    }
}

#[test]
fn errors_name_the_file_position() {
    let cases = [
        ("data_dri = \"/x\"", "meshd.toml:1:1: unknown key \"data_dri\", expected \"data_dir\""),
        ("\napi = 7300", "meshd.toml:2:7: api has the wrong type, expected a string"),
        ("api = \"x\"", "meshd.toml:1:7: api is \"x\", expected an address and port"),
        ("data_dir = \"x\"", "expected an absolute path"),
        ("lease = \"4s\"", "lease is 4s, expected at least twice the heartbeat 3s"),
        ("profile = \"moon\"", "expected \"lan\" or \"wan\""),
        ("raft_address = \"ctl\"", "expected host:port"),
        ("[limits]\nwatch = 1", "unknown key \"limits.watch\", expected \"limits.watches\""),
        ("name = ", "meshd.toml:1:"),
    ];
    for (text, want) in cases {
        let error = resolve(text).unwrap_err().to_string();
        assert!(error.contains(want), "{text:?}: {error}");
    }
}

#[test]
fn dashboard_settings_are_complete_or_absent() {
    let resolve = |text: &str| -> Result<Option<DashboardConfig>, ConfigError> {
        DashboardConfig::resolve(&Config::settings("meshd.toml", text)?)
    };
    assert_eq!(resolve(""), Ok(None));
    let base = "[ui]\nlisten = \"[::]:7310\"\ncertificate = \"/ui.pem\"\nkey = \"/ui.key\"\n";
    let text = format!("{base}hosts = [\"Mesh.example\", \"[fd00::1]\"]\nread_only = true");
    let config = resolve(&text).unwrap().unwrap();
    assert_eq!(config.hosts, ["mesh.example", "fd00::1"]);
    assert!(config.read_only);
    let cases = [
        (base.to_owned(), "ui.hosts is not set"),
        ("[ui]\nread_only = true".to_owned(), "ui.listen is not set"),
        (format!("{base}hosts = [\"mesh.example:7310\"]"), "without a scheme, port or wildcard"),
        (format!("{base}hosts = [\"a\"]\nread_only = \"yes\""), "expected a boolean"),
        (format!("{base}hosts = [\"a\"]\nread_only = 1"), "expected a boolean"),
        ("name = true".to_owned(), "expected a string"),
    ];
    for (text, want) in cases {
        let error = resolve(&text).unwrap_err().to_string();
        assert!(error.contains(want), "{text:?}: {error}");
    }
}
