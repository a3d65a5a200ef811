//! Counts what the style guide discourages, and lets each count only fall.
//!
//! `ratchets.toml` has the counts of each crate. New public items are checked by `public_api/check`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;

use crate::{code_lines, files, members, relative, root, sources};

const FUNCTION_LINES_MAX: usize = 70;
const COLUMNS_MAX: usize = 100;
const EXAMPLES_MAX: usize = 10;

const HEADER: &str = "\
# What each crate has of the things that CONTRIBUTING.md discourages. A count may only fall.
# `MESH_GOLDEN=write cargo test --workspace --test tidy` records lower ones.
";

/// Returns the signatures of the functions in `text` that are too long. Relies on rustfmt's
/// indentation, and does not count comments.
fn long_functions(text: &str) -> Vec<String> {
    let lines = Vec::from_iter(code_lines(text));
    let is_start = |line: &str| {
        let is_qualifier =
            |word: &&str| word.starts_with("pub") || ["const", "async"].contains(word);
        line.split_whitespace().find(|word| !is_qualifier(word)) == Some("fn")
    };
    let length = |start: usize| {
        let indent = lines[start].len() - lines[start].trim_start().len();
        let is_end = |line: &&str| {
            line.len() - line.trim_start().len() == indent && line.ends_with(['}', ';'])
        };
        lines[start..].iter().position(is_end).map_or(0, |end| end + 1)
    };
    let starts = (0..lines.len()).filter(|start| is_start(lines[*start]));
    let long = starts.filter(|start| length(*start) > FUNCTION_LINES_MAX);
    long.map(|start| lines[start].trim().to_owned()).collect()
}

/// Returns each `Result` in `text` whose error is a `String`.
fn string_errors(text: &str) -> Vec<String> {
    let code = String::from_iter(code_lines(text).map(str::trim)).replace("->", "");
    let mut found = Vec::new();
    for (at, opening) in code.match_indices("Result<") {
        let (rest, mut depth) = (&code[at + opening.len()..], 1);
        let is_closed = |letter: char| {
            depth += i32::from(letter == '<') - i32::from(letter == '>');
            depth == 0
        };
        let inside = rest.split(is_closed).next().unwrap_or_default();
        if inside.replace(' ', "").trim_end_matches(',').ends_with(",String") {
            found.push(format!("Result<{inside}>"));
        }
    }
    found
}

fn long_lines(text: &str) -> Vec<String> {
    let long = text.lines().zip(1..).filter(|(line, _)| line.chars().count() > COLUMNS_MAX);
    long.map(|(_, number)| format!("line {number}")).collect()
}

/// Returns the findings of `rule` in `member`, those of the most recently changed file first.
fn findings(rule: &str, member: &str) -> Vec<String> {
    let is_product = !member.starts_with("tests");
    let product = || if is_product { sources(&format!("{member}/src")) } else { Vec::new() };
    let all = || {
        let nested = Vec::from_iter(
            members().into_iter().filter(|other| other.starts_with(&format!("{member}/"))),
        );
        let paths = files(&root().join(member), "rs").into_iter();
        let all = paths.map(|path| (relative(&path), fs::read_to_string(path).unwrap()));
        let is_own = |name: &str| !nested.iter().any(|other| name.starts_with(other));
        all.filter(|(name, _)| is_own(name)).collect()
    };
    let (mut texts, find): (Vec<_>, fn(&str) -> Vec<String>) = match rule {
        "long_functions" => (product(), long_functions),
        "string_errors" => (product(), string_errors),
        _ => (all(), long_lines),
    };
    let modified = |name: &str| fs::metadata(root().join(name)).unwrap().modified().unwrap();
    texts.sort_by_cached_key(|(name, _)| Reverse(modified(name)));
    let in_file = |(name, text): (String, String)| {
        find(&text).into_iter().map(move |finding| format!("{name}: {finding}"))
    };
    texts.into_iter().flat_map(in_file).collect()
}

#[test]
fn counts_only_fall() {
    let path = root().join("tests/tidy/ratchets.toml");
    let recorded_text = fs::read_to_string(&path).unwrap();
    let recorded: BTreeMap<String, BTreeMap<String, usize>> =
        toml::from_str(&recorded_text).unwrap();
    let (mut text, mut risen) = (HEADER.to_owned(), String::new());
    for rule in ["long_functions", "string_errors", "long_lines"] {
        writeln!(text, "\n[{rule}]").unwrap();
        for member in BTreeSet::from_iter(members()) {
            let found = findings(rule, &member);
            let (count, allowed) = (found.len(), recorded[rule].get(&member).map_or(0, |n| *n));
            if count > allowed {
                let newest = found[..count.min(EXAMPLES_MAX)].join("\n  ");
                writeln!(risen, "{member} has {count} {rule}, at most {allowed}:\n  {newest}")
                    .unwrap();
            }
            if count > 0 {
                writeln!(text, "\"{member}\" = {count}").unwrap();
            }
        }
    }
    assert!(risen.is_empty(), "{risen}");
    if std::env::var("MESH_GOLDEN").is_ok_and(|how| how == "write") {
        fs::write(&path, &text).unwrap();
    } else {
        assert!(text == recorded_text, "a count has fallen: record it with MESH_GOLDEN=write");
    }
}

#[test]
fn rules_find_exactly_what_they_name() {
    let function = |lines: usize| {
        let body = "        call();\n".repeat(lines - 4);
        format!(
            "impl A {{\n    pub(crate) async fn f(\n        a: u8,\n    ) {{\n{body}    }}\n}}\n"
        )
    };
    assert_eq!(long_functions(&function(70)), [""; 0]);
    assert_eq!(long_functions(&function(71)), ["pub(crate) async fn f("]);
    let declaration =
        format!("trait A {{\n    fn g(&self);\n{}}}", "    const B: u8;\n".repeat(80));
    assert_eq!(long_functions(&declaration), [""; 0]);

    let results = "Result<Vec<u8>, String> Result<(u8, String), E> Result<Map<u8, String>>\n\
                   Result<Result<fn() -> u8, String>, E> Result<\n    u8,\n    String,\n>";
    assert_eq!(string_errors(results).len(), 3);
    assert_eq!(long_lines(&format!("{}\n{}", "é".repeat(100), "a".repeat(101))), ["line 2"]);
}
