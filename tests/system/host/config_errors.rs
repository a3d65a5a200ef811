//! Tests that both daemons name an invalid setting and exit with the same code.

use std::fs;
use std::process::Command;
use std::time::Duration;

use mesh_tests::cluster::path;
use mesh_tests::process::{CommandOutput, binary, output};

/// `EX_CONFIG` of sysexits.h.
const CONFIG: Option<i32> = Some(78);

#[test]
fn invalid_setting_fails_both_daemons_the_same_way() {
    let dir = tempfile::tempdir().unwrap();
    let run = |daemon: &str, text: &str, args: &[&str]| -> CommandOutput {
        let servers = "servers = [\"ctl-1:7300\"]\n";
        let text = if daemon == "meshd" { text } else { &format!("{servers}{text}") };
        let file = dir.path().join(format!("{daemon}.toml"));
        fs::write(&file, text).unwrap();
        let mut command = Command::new(binary(daemon));
        command.arg("--config").arg(path(&file)).args(args).env_clear();
        output(command, Duration::from_secs(20))
    };
    for (daemon, key) in [("meshd", "api"), ("mesh-agent", "inbound")] {
        let listen = format!("{key} = \"here\"\n");
        let flag = format!("--{key}");
        let cases: [(&str, &str, &[&str], &str); 4] = [
            ("a value", &listen, &[], key),
            ("an unknown key", "colour = \"red\"\n", &[], "colour"),
            ("a flag", "", &[&flag, "here"], key),
            ("a filter of the log", "log = \"info,=,\"\n", &[], "log"),
        ];
        for (case, text, args, named) in cases {
            let ran = run(daemon, text, args);
            assert_eq!(ran.code, CONFIG, "{daemon}, {case}: {ran:?}");
            assert!(ran.stderr.contains(named), "{daemon}, {case}: {ran:?}");
            assert!(ran.stderr.starts_with(&format!("{daemon}: ")), "{daemon}, {case}: {ran:?}");
        }
        let usage = run(daemon, "", &["--no-such-flag"]);
        assert_eq!(usage.code, Some(2), "{daemon}: {usage:?}");
    }
}
