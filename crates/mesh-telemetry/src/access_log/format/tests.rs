#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use mesh_core::flow::{Verdict, Wire};
use mesh_core::time::UnixMillis;
use proptest::prelude::*;

use super::*;
use crate::access_log::entry::{AccessRecord, ByteCounts, EntryBatch, QueueMode};
use crate::access_log::frames::{Framer, LineFraming};
use crate::access_log::testing::sample_record;

fn entry(path: &str, reason: &str) -> EntryBatch {
    batch_with_mode(path, reason, QueueMode::Values)
}

fn batch_with_mode(path: &str, reason: &str, keeps: QueueMode) -> EntryBatch {
    let seen = AccessRecord {
        code: "403",
        flags: Some("denied"),
        reason: Some(&reason),
        rule: Some(&"deny.orders/secret"),
        sizes: ByteCounts { sent: Some(0), ..ByteCounts::default() },
        ..sample_record(path)
    };
    let mut batch = EntryBatch::default();
    batch.push(UnixMillis(1_795_366_861_042), &seen, keeps);
    batch.flush_recent();
    batch
}

fn line(format: &LineFormat, batch: &EntryBatch) -> String {
    let mut line = String::new();
    batch.entries().for_each(|entry| format.write(entry, &mut line));
    line
}

#[test]
fn lines_match_documentation() {
    let entry = entry("/v2/items", "denied by deny.orders/secret");
    let json = r#"{"time":"2026-11-22T17:01:01.042Z","node":"web-7","side":"inbound","src":"web","dst":"orders","code":"403","flags":"denied","method":"GET","path":"/v2/items","why":"denied by deny.orders/secret","rule":"deny.orders/secret","took_us":1500,"sent":0}"#;
    assert_eq!(line(&LineFormat::Json, &entry), json);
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
    assert_eq!(line(&LineFormat::default_text(), &entry), usual);
}

#[test]
fn derived_attributes_appear_only_in_templates() {
    let call = AccessRecord {
        grpc: Some("INTERNAL"),
        verdict_and_transport: Some((Verdict::Audited, Wire::Host)),
        upstream: Some(&"db-1/orders-1"),
        ..sample_record("/")
    };
    let passed =
        AccessRecord { code: "done", upstream: Some(&"10.0.0.7:80"), ..sample_record("/") };
    let format: LineFormat = "%{grpc} %{class} %{verdict} %{wire} %{instance}".parse().unwrap();
    for (call, want) in [(call, "INTERNAL 2xx audited host orders-1"), (passed, "- tcp - - -")] {
        let mut batch = EntryBatch::default();
        batch.push(UnixMillis(0), &call, QueueMode::Derived);
        assert_eq!(line(&format, &batch), want);
        let json = line(&LineFormat::Json, &batch);
        assert_eq!(json.contains("\"grpc\":\"INTERNAL\""), call.grpc.is_some(), "{json}");
        assert!(!QueueMode::DERIVED.iter().any(|one| json.contains(one.as_str())), "{json}");
    }
}

#[test]
fn template_errors_give_column_and_suggestion() {
    let cases = [
        ("%{src} %{stauts}", "column 10: unknown attribute \"stauts\", expected \"status\""),
        (
            "ü %src",
            "column 3: stray %, expected a placeholder such as %{src}, or %% for a literal %",
        ),
        ("%{src", "column 1: stray %, expected a placeholder such as"),
        ("%{src}\n", "column 7: unexpected control character, expected one line"),
        ("jsn", "the template has no placeholder, expected one such as %{src}"),
        ("", "the template has no placeholder"),
    ];
    for (text, want) in cases {
        let error = text.parse::<LineFormat>().unwrap_err();
        assert!(error.starts_with(want), "{text:?} gave {error:?}");
    }
}

#[test]
fn cached_prefix_produces_same_line() {
    let call = AccessRecord {
        flags: Some("denied"),
        sizes: ByteCounts { sent: Some(7), received: None },
        ..sample_record("/a")
    };
    let written = call.format_common();
    let mut batch = EntryBatch::default();
    for common in [None, Some(written.as_str())] {
        batch.push(
            UnixMillis(1_795_366_861_042),
            &AccessRecord { common, ..call },
            QueueMode::Line,
        );
        batch.flush_recent();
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
    assert_eq!(direct_json_line(HOSTILE, HOSTILE), line(&LineFormat::Json, &entry) + "\n");
    let template: LineFormat = "\"%{path}\" %{why}".parse().unwrap();
    for format in [LineFormat::Json, template] {
        for wrap in [
            LineFraming::Line,
            LineFraming::SyslogLocal,
            LineFraming::Syslog,
            LineFraming::SyslogStream,
            LineFraming::Journal,
        ] {
            let framer =
                Framer { format: format.clone(), framing: wrap, node: "web-7".parse().unwrap() };
            let is_line = format == LineFormat::Json && wrap == LineFraming::Line;
            let keeps = if is_line { QueueMode::Line } else { QueueMode::Values };
            let frames = framer.frames(&mut batch_with_mode(HOSTILE, HOSTILE, keeps));
            let text = std::str::from_utf8(frames.unwritten()).unwrap();
            let ends = text.matches('\n').count();
            let fields = text.lines().all(|line| {
                let name = line.split('=').next().unwrap();
                name.chars().all(|c| c.is_ascii_uppercase() || c == '_')
            });
            match wrap {
                LineFraming::Line => assert!(ends == 1 && text.ends_with('\n'), "{text}"),
                LineFraming::SyslogLocal | LineFraming::Syslog | LineFraming::SyslogStream => {
                    assert_eq!(ends, 0, "{text}")
                }
                LineFraming::Journal => {
                    assert!(fields && text.contains("\nMESH_DST=orders\n"), "{text}")
                }
            }
            let hidden = text.chars().find(|c| is_hidden(*c) && *c != '\n');
            assert_eq!(hidden, None, "{text:?}");
        }
    }
    let read: serde_json::Value = serde_json::from_str(&line(&LineFormat::Json, &entry)).unwrap();
    assert_eq!((&read["path"], &read["dst"]), (&HOSTILE.into(), &"orders".into()));
}

#[test]
fn line_length_is_limited() {
    let long = "é".repeat(100_000);
    let line = line(&LineFormat::Json, &entry(&long, &long));
    assert!(line.len() < 3_000, "{}", line.len());
    assert!(direct_json_line(&"a".repeat(100_000), "").len() < 3_000);
}

/// Returns the line produced by the direct JSON path, with its newline.
fn direct_json_line(path: &str, reason: &str) -> String {
    batch_with_mode(path, reason, QueueMode::Line).take_lines().unwrap().0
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
        prop_assert_eq!(direct_json_line(&path, ""), line(&LineFormat::Json, &entry(&path, "")) + "\n");
        let read: serde_json::Value = serde_json::from_str(&line(&LineFormat::Json, &entry(&path, "")))?;
        let want = if path.is_empty() { serde_json::Value::Null } else { path.into() };
        prop_assert_eq!(&read["path"], &want);
    }
}
