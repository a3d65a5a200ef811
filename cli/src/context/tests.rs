#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use clap::Parser;

use super::*;
use crate::args::Cli;

fn context(words: &[&str]) -> Result<Context, CliError> {
    let words = ["mesh", "services"].iter().chain(words);
    Context::new(Cli::try_parse_from(words).unwrap().global)
}

fn token(kind: TokenKind) -> String {
    let token = JoinToken { kind, id: "t-1".parse().unwrap(), secret: [1; 32], ca: [2; 32] };
    token.to_text().to_string()
}

fn settings(text: &str) -> (tempfile::TempDir, String) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("cli.toml");
    std::fs::write(&path, text).unwrap();
    let path = path.to_str().unwrap().to_owned();
    (dir, path)
}

#[test]
fn addresses_come_from_flags_then_settings_then_loopback() {
    let (_dir, path) = settings("addr = [\"ctl-1:7300\"]\n");
    let all = context(&["--settings", &path]).unwrap().addresses();
    assert_eq!(all, ["ctl-1:7300"]);
    let all = context(&["--settings", &path, "--addr", "a:1, b:2,"]).unwrap().addresses();
    assert_eq!(all, ["a:1", "b:2"]);
    let (_dir, empty) = settings("");
    assert_eq!(context(&["--settings", &empty]).unwrap().addresses(), [DEFAULT_ADDRESS]);
}

#[test]
fn settings_are_strict() {
    let (_dir, path) = settings("adress = [\"ctl-1:7300\"]\n");
    let error = context(&["--settings", &path]).unwrap_err();
    assert_eq!(error.exit() as u8, 2);
    assert!(error.to_string().contains("unknown field `adress`"), "{error}");
    let error = context(&["--settings", "/nowhere/cli.toml"]).unwrap_err();
    assert!(error.to_string().contains("cannot read /nowhere/cli.toml"), "{error}");
}

#[test]
fn missing_token_error_has_a_hint() {
    let (_dir, path) = settings("");
    let error = context(&["--settings", &path]).unwrap().client().unwrap_err();
    assert_eq!(error.exit() as u8, 2);
    let text = error.text().unwrap();
    assert!(
        text.starts_with("error: no API token\n  hint: pass a token with --token-file"),
        "{text}"
    );
    assert!(text.contains("/etc/mesh/admin.token") && text.contains("mesh token create"), "{text}");
}

#[test]
fn tokens_are_validated_before_connecting() {
    let (_dir, path) = settings("");
    let wrong = |token: &str| {
        let context = context(&["--settings", &path, "--token", token]).unwrap();
        context.client().map(|_| ()).unwrap_err().to_string()
    };
    assert!(wrong(&token(TokenKind::JoinNode)).contains("is a join token for a node"));
    let garbage = wrong("hunter2");
    assert!(garbage.contains("not a mesh token") && !garbage.contains("hunter2"), "{garbage}");
    let api = token(TokenKind::Api);
    assert!(context(&["--settings", &path, "--token", &api]).unwrap().client().is_ok());
}

#[test]
fn missing_token_file_is_named() {
    let (_dir, path) = settings("token_file = \"/nowhere/admin.token\"\n");
    let error = context(&["--settings", &path]).unwrap().client().unwrap_err();
    assert!(error.to_string().contains("/nowhere/admin.token"), "{error}");
}

#[test]
fn missing_join_token_hint_is_about_join_tokens() {
    let (_dir, path) = settings("");
    let context = context(&["--settings", &path, "--token-file", "/nowhere/join.token"]).unwrap();
    let error = context.join_token(TokenKind::JoinNode).unwrap_err().to_string();
    assert!(error.contains("/nowhere/join.token"), "{error}");
    assert!(error.contains("mesh token create --node"), "{error}");
    assert!(!error.contains("admin.token"), "{error}");
}

#[tokio::test]
async fn unreachable_error_lists_the_addresses() {
    // A port that was just released refuses connections.
    let free = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (_dir, path) = settings("");
    let api = token(TokenKind::Api);
    let address = free.to_string();
    let words = ["--settings", &path, "--token", &api, "--addr", &address, "--timeout", "2s"];
    let client = context(&words).unwrap().client().unwrap();
    let error = CliError::from(client.services(ReadOptions::default()).await.unwrap_err());
    assert_eq!(error.exit() as u8, 3, "{error}");
    let text = error.to_string();
    assert!(text.contains(&address) && text.contains("MESH_ADDR"), "{text}");
}

#[test]
fn token_in_use_reports_its_source_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    std::fs::write(&file, token(TokenKind::Api)).unwrap();
    let at = file.to_str().unwrap();
    let (_dir, set) = settings(&format!("token_file = {at:?}\n"));
    let (_other, none) = settings("");
    let text = token(TokenKind::Api);
    let cases: [(&[&str], Option<&PathBuf>); 3] = [
        (&["--settings", &set], Some(&file)),
        (&["--settings", &none, "--token-file", at], Some(&file)),
        (&["--settings", &set, "--token", &text], None),
    ];
    for (words, want) in cases {
        let (id, found) = context(words).unwrap().token_in_use().unwrap();
        assert_eq!((id.as_str(), found.as_ref()), ("t-1", want), "{words:?}");
    }
}

#[test]
fn agent_is_preferred_only_without_credentials_and_addresses() {
    let (_dir, none) = settings("addr = [\"ctl-1:7300\"]\n");
    let (_other, missing) = settings("token_file = \"/nowhere/admin.token\"\n");
    let cases: [(&[&str], bool); 5] = [
        (&["--settings", &none, "--login-file", "/nowhere"], true),
        (&["--settings", &none, "--login-file", "/nowhere", "--addr", "a:1"], false),
        (&["--settings", &none, "--login-file", "/nowhere", "--token", "x"], false),
        (&["--settings", &none, "--login-file", &none], false),
        (&["--settings", &missing, "--login-file", "/nowhere"], false),
    ];
    for (words, want) in cases {
        assert_eq!(context(words).unwrap().prefers_agent(), want, "{words:?}");
    }
}
