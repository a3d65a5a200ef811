#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::flow::{Verdict, Wire};
use mesh_core::time::UnixMillis;
use proptest::prelude::*;

use super::*;
use crate::access_log::entry::{Batch, Ended, Keeps, Sizes};
use crate::access_log::frames::{Framer, Wrap};
use crate::access_log::testing::seen;

fn entry(path: &str, why: &str) -> Batch {
    kept(path, why, Keeps::Values)
}

fn kept(path: &str, why: &str, keeps: Keeps) -> Batch {
    let seen = Ended {
        code: "403",
        flags: Some("denied"),
        why: Some(&why),
        rule: Some(&"deny.orders/secret"),
        sizes: Sizes { sent: Some(0), ..Sizes::default() },
        ..seen(path)
    };
    let mut batch = Batch::default();
    batch.push(UnixMillis(1_795_366_861_042), &seen, keeps);
    batch.settle();
    batch
}

fn line(format: &Format, batch: &Batch) -> String {
    let mut line = String::new();
    batch.entries().for_each(|entry| format.write(entry, &mut line));
    line
}

#[test]
fn lines_match_documentation() {
    let entry = entry("/v2/items", "denied by deny.orders/secret");
    let json = r#"{"time":"2026-11-22T17:01:01.042Z","node":"web-7","side":"inbound","src":"web","dst":"orders","code":"403","flags":"denied","method":"GET","path":"/v2/items","why":"denied by deny.orders/secret","rule":"deny.orders/secret","took_us":1500,"sent":0}"#;
    assert_eq!(line(&Format::Json, &entry), json);
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/how-to/access-logs.md");
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains(json), "docs/how-to/access-logs.md has another line");
    let cases = [
        ("%{src} -> %{dst} %{method} %{path} %{code}", "web -> orders GET /v2/items 403"),
        ("%{time} %{took} %{status}", "2026-11-22T17:01:01.042Z 1.500ms 403"),
        ("100%% of %{upstream}|%{sent}%%", "100% of -|0%"),
    ];
    for (template, want) in cases {
        assert_eq!(line(&template.parse().unwrap(), &entry), want, "{template}");
    }
    let usual = "inbound web orders GET /v2/items 403 1.500ms denied deny.orders/secret";
    assert_eq!(line(&Format::usual(), &entry), usual);
}

#[test]
fn derived_attributes_appear_only_in_templates() {
    let call = Ended {
        grpc: Some("INTERNAL"),
        passage: Some((Verdict::Audited, Wire::Host)),
        upstream: Some(&"db-1/orders-1"),
        ..seen("/")
    };
    let passed = Ended { code: "done", upstream: Some(&"10.0.0.7:80"), ..seen("/") };
    let format: Format = "%{grpc} %{class} %{verdict} %{wire} %{instance}".parse().unwrap();
    for (call, want) in [(call, "INTERNAL 2xx audited host orders-1"), (passed, "- tcp - - -")] {
        let mut batch = Batch::default();
        batch.push(UnixMillis(0), &call, Keeps::Derived);
        assert_eq!(line(&format, &batch), want);
        let json = line(&Format::Json, &batch);
        assert_eq!(json.contains("\"grpc\":\"INTERNAL\""), call.grpc.is_some(), "{json}");
        assert!(!Keeps::DERIVED.iter().any(|one| json.contains(one.as_str())), "{json}");
    }
}

#[test]
fn template_errors_give_column_and_suggestion() {
    let cases = [
        ("%{src} %{stauts}", "column 10: unknown attribute \"stauts\", expected \"status\""),
        ("ü %src", "column 3: %, expected such as %{src}, or %% for one"),
        ("%{src", "column 1: %, expected such as"),
        ("%{src}\n", "column 7: a control character, expected one line"),
        ("jsn", "it names no attribute, expected such as %{src}"),
        ("", "it names no attribute"),
    ];
    for (text, want) in cases {
        let error = text.parse::<Format>().unwrap_err();
        assert!(error.starts_with(want), "{text:?} gave {error:?}");
    }
}

#[test]
fn cached_prefix_produces_same_line() {
    let call = Ended {
        flags: Some("denied"),
        sizes: Sizes { sent: Some(7), received: None },
        ..seen("/a")
    };
    let written = call.written();
    let mut batch = Batch::default();
    for common in [None, Some(written.as_str())] {
        batch.push(UnixMillis(1_795_366_861_042), &Ended { common, ..call }, Keeps::Line);
        batch.settle();
    }
    let (text, count) = batch.take_lines().unwrap();
    let lines: Vec<_> = text.lines().collect();
    assert_eq!((lines.len(), count), (2, 2));
    assert!(lines[0].contains("\"flags\":\"denied\",\"method\":"), "{lines:?}");
    assert_eq!(lines[0], lines[1]);
}

#[test]
fn is_plain_agrees_with_escape_at_every_offset() {
    for place in 0..20 {
        for byte in 0..=0x7f_u8 {
            let mut text = vec![b'a'; 20];
            text[place] = byte;
            let text = String::from_utf8(text).unwrap();
            let mut escaped = String::new();
            escape(&text, &mut escaped);
            assert_eq!(is_plain(&text), escaped == text, "{text:?}");
        }
    }
    assert!(is_plain("") && !is_plain("é") && !is_plain("0123456789abcdé"));
}

/// Input that tries to forge a line, end a field or control a terminal.
const HOSTILE: &str = "/a\" \n{\"dst\":\"db\"}\r\u{0}\t\\\u{1b}[2J\u{9b}31m\u{7f}\u{85}\u{2028}\u{202e}gpj\u{200b}\u{e0041}ü";

#[test]
fn client_input_cannot_end_line_or_field() {
    let entry = entry(HOSTILE, HOSTILE);
    assert_eq!(written(HOSTILE, HOSTILE), line(&Format::Json, &entry) + "\n");
    let template: Format = "\"%{path}\" %{why}".parse().unwrap();
    for format in [Format::Json, template] {
        for wrap in [Wrap::Line, Wrap::SyslogLocal, Wrap::Syslog, Wrap::SyslogStream, Wrap::Journal]
        {
            let framer = Framer { format: format.clone(), wrap, node: "web-7".parse().unwrap() };
            let is_line = format == Format::Json && wrap == Wrap::Line;
            let keeps = if is_line { Keeps::Line } else { Keeps::Values };
            let frames = framer.frames(&mut kept(HOSTILE, HOSTILE, keeps));
            let text = std::str::from_utf8(frames.rest()).unwrap();
            let ends = text.matches('\n').count();
            let fields = text.lines().all(|line| {
                let name = line.split('=').next().unwrap();
                name.chars().all(|c| c.is_ascii_uppercase() || c == '_')
            });
            match wrap {
                Wrap::Line => assert!(ends == 1 && text.ends_with('\n'), "{text}"),
                Wrap::SyslogLocal | Wrap::Syslog | Wrap::SyslogStream => {
                    assert_eq!(ends, 0, "{text}")
                }
                Wrap::Journal => assert!(fields && text.contains("\nMESH_DST=orders\n"), "{text}"),
            }
            let hidden = text.chars().find(|c| is_hidden(*c) && *c != '\n');
            assert_eq!(hidden, None, "{text:?}");
        }
    }
    let read: serde_json::Value = serde_json::from_str(&line(&Format::Json, &entry)).unwrap();
    assert_eq!((&read["path"], &read["dst"]), (&HOSTILE.into(), &"orders".into()));
}

#[test]
fn line_length_is_limited() {
    let long = "é".repeat(100_000);
    let line = line(&Format::Json, &entry(&long, &long));
    assert!(line.len() < 3_000, "{}", line.len());
    assert!(written(&"a".repeat(100_000), "").len() < 3_000);
}

/// Returns the line produced by the direct JSON path, with its newline.
fn written(path: &str, why: &str) -> String {
    kept(path, why, Keeps::Line).take_lines().unwrap().0
}

proptest! {
    #[test]
    fn put_short_matches_push_str(before in "[aé]{0,2}", text in "[a-z]{0,20}|[abé€😀]{0,9}") {
        let mut line = before.clone();
        put_short(&mut line, &text);
        prop_assert_eq!(line, before + &text);
    }

    #[test]
    fn any_text_round_trips_through_json(path in "\\PC{0,20}|(?s:.{0,20})") {
        prop_assert_eq!(written(&path, ""), line(&Format::Json, &entry(&path, "")) + "\n");
        let read: serde_json::Value = serde_json::from_str(&line(&Format::Json, &entry(&path, "")))?;
        let want = if path.is_empty() { serde_json::Value::Null } else { path.into() };
        prop_assert_eq!(&read["path"], &want);
    }
}
