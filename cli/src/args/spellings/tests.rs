#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::*;
use crate::Invocation;
use crate::args::additions::{ADDITIONS, command_tree, visible_commands};
use crate::args::tests::all_commands;

fn parse(line: &str) -> Result<String, clap::Error> {
    let parsed = Invocation::parse_with(ADDITIONS, line.split(' ').map(OsString::from))?;
    Ok(format!("{parsed:?}"))
}

#[test]
fn both_spellings_select_the_same_command() {
    let cases = [
        ("log --limit 5", "policy log --count 5"),
        ("--addr log log -n 5", "--addr log policy log -n 5"),
        ("-o json show v2", "policy -ojson show v2"),
        ("--stale --timeout=3s get log", "--stale policy --timeout 3s get log"),
        ("get -- --addr", "policy get -- --addr"),
        ("exec web -- mesh policy log", "service exec web -- mesh policy log"),
        ("import -o json consul --from a:1 --out x", "consul import --url a:1 --out x -o json"),
        ("debug --node a", "doctor bundle --node a"),
        ("quota list", "service quota list"),
        ("secret list --for web", "service secret list --service web"),
        ("server add a --wait 5m", "server add a --max-wait 5m"),
        ("events -f", "events --follow"),
        ("nodes", "node list"),
        ("servers ls", "server list"),
        ("sites", "gateway site list"),
        ("policy apply x", "apply x"),
    ];
    for (hidden, visible) in cases {
        let [hidden, visible] = [hidden, visible].map(|words| parse(&format!("mesh {words}")));
        assert_eq!(hidden.unwrap(), visible.unwrap());
    }
}

#[test]
fn moved_commands_shadow_no_name() {
    let released = command_tree(ADDITIONS);
    for (parent, _) in moves().filter_map(|(_, visible)| visible.split_once(' ')) {
        let mut names =
            released.find_subcommand(parent).into_iter().flat_map(Command::get_positionals);
        assert!(
            names.all(|arg| !arg.get_possible_values().is_empty()),
            "mesh {parent} takes a name"
        );
    }
}

#[test]
fn only_verify_is_not_a_service_name_for_usage() {
    let commands = command_tree(ADDITIONS);
    let names = commands.find_subcommand("usage").unwrap().get_subcommands().map(Command::get_name);
    assert_eq!(Vec::from_iter(names), ["verify"]);
}

#[test]
fn added_flags_parse() {
    for words in ["service discover --duration 0s", "service adopt a --meta version=2,tier=a"] {
        assert!(parse(&format!("mesh {words}")).is_ok(), "{words}");
    }
    assert!(parse("mesh adopt --duration 1m --minutes 2").is_err());
}

#[test]
fn help_and_errors_show_the_visible_spelling() {
    let cases = [
        ("mesh log --help", "Usage: mesh policy log"),
        ("mesh help log", "Usage: mesh policy log"),
        ("mesh help policy log", "Usage: mesh policy log"),
        ("mesh secret set x", "--service <SERVICE>"),
        ("mesh kv nonsense", "Usage: mesh consul kv"),
        ("mesh import", "Usage: mesh consul"),
        ("mesh policy", "rollback"),
        ("mesh policy log --limt 2", "similar argument exists: '--count'"),
        ("mesh slow -n 51", "'--count <N>': expected a number from 1 to 50"),
        ("mesh policy log --count x", "expected a whole number"),
        ("mesh tap -n 0", "expected at least 1"),
        ("mesh secrets", "'mesh service secret'"),
        ("mesh gateway secret", "'mesh service secret'"),
    ];
    for (line, want) in cases {
        let text = parse(line).unwrap_err().to_string();
        assert!(text.contains(want), "{line}: {text}");
    }
}

/// `cli.txt` lists the commands and flags of every release, with what scripts rely on.
#[test]
fn every_released_command_and_flag_is_accepted() {
    let (released, visible) = (command_tree(ADDITIONS), visible_commands());
    let listing = std::fs::read_to_string(root().join("tests/tidy/public_api/released/cli.txt"));
    for line in listing.unwrap().lines() {
        let (name, facts) = line.split_once(' ').unwrap();
        let mut path: Vec<_> = name.split("::").collect();
        let argument = path.pop_if(|last| last.starts_with("--") || last.parse::<u8>().is_ok());
        let words = to_visible(&released, path.iter().map(OsString::from).collect());
        let command = words[1..].iter().try_fold(&visible, |at, word| at.find_subcommand(word));
        assert!(command.is_some(), "{name} is gone");
        let has = match argument.map(|argument| (argument, argument.strip_prefix("--"))) {
            None => command_facts(command.unwrap(), facts),
            Some((_, Some(long))) => {
                let named = |arg: &&Arg| {
                    arg.get_long() == Some(long)
                        || arg.get_all_aliases().unwrap_or_default().contains(&long)
                };
                command.unwrap().get_arguments().find(named).map(arg_facts).unwrap_or_default()
            }
            Some((position, None)) => {
                let index = position.parse::<usize>().unwrap() - 1;
                command.unwrap().get_positionals().nth(index).map(arg_facts).unwrap_or_default()
            }
        };
        for fact in facts.split(" | ") {
            assert!(has.iter().any(|one| one == fact), "{name} has lost {fact}: {has:?}");
        }
    }
}

fn command_facts(command: &Command, listed: &str) -> Vec<String> {
    let is_kept = |fact: &&str| match fact.strip_prefix("Alias: ") {
        Some(alias) => {
            command.get_all_aliases().any(|one| alias.ends_with(&format!(" {one}`")))
                || paths().any(|(hidden, _)| alias == format!("`mesh {hidden}`"))
        }
        None => *fact == "command",
    };
    listed.split(" | ").filter(is_kept).map(str::to_owned).collect()
}

fn arg_facts(arg: &Arg) -> Vec<String> {
    let kind = match (arg.is_positional(), arg.get_action().takes_values()) {
        (true, _) => "positional",
        (false, true) => "takes a value",
        (false, false) => "switch",
    };
    // A required argument may become optional.
    let mut facts = vec![kind.to_owned(), "required".to_owned()];
    facts.extend((!arg.is_required_set()).then(|| "optional".to_owned()));
    let shorts = arg.get_all_short_aliases().unwrap_or_default().into_iter().chain(arg.get_short());
    facts.extend(shorts.map(|short| format!("-{short}")));
    facts.extend(arg.get_env().map(|env| format!("`{}`", env.display())));
    facts.extend(arg.get_default_values().iter().map(|one| format!("default `{}`", one.display())));
    facts.extend(arg.get_possible_values().iter().map(|one| format!("`{}`", one.get_name())));
    facts
}

#[test]
fn every_command_is_visible_exactly_once() {
    let count = |root: &Command| {
        let mut summaries = BTreeMap::new();
        for (_, command) in all_commands(root, &[]).iter().filter(|(_, one)| !one.has_subcommands())
        {
            *summaries.entry(command.get_about().unwrap().to_string()).or_insert(0) += 1;
        }
        summaries
    };
    let (released, visible) = (count(&command_tree(ADDITIONS)), count(&visible_commands()));
    for (summary, times) in released.iter().filter(|(summary, _)| !summary.contains("same as")) {
        // `mesh doctor` has gained a subcommand.
        let is_kept = visible.get(summary) == Some(times) || summary.starts_with("Diagnose");
        assert!(is_kept, "{summary}");
    }
}

/// Text that has to keep a hidden spelling: it is stored, hashed, or read by an older release.
const FROZEN: &[&str] = &[
    "cli/src/args/",
    "cli/src/interception/units.rs",
    "cli/src/commands/service/adopt/templates.rs",
    "crates/mesh-core/tests/releases/",
    "docs/how-to/upgrade.md",
    "docs/reference/cli.md",
];

#[test]
fn manual_dashboard_and_hints_use_only_visible_spellings() {
    let mut files = Vec::new();
    let places = "README.md docs ansible/README.md ui/src packaging/prometheus agent/src cli/src meshd/src crates";
    places.split(' ').for_each(|place| find_files(&root().join(place), &mut files));
    files.retain(|file| !FROZEN.iter().any(|part| file.to_string_lossy().contains(part)));
    assert!(files.len() > 500, "{} files", files.len());
    let (released, visible) = (command_tree(ADDITIONS), visible_commands());
    let mut found = Vec::new();
    for file in files {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        for words in mentions(&text) {
            if let Some(word) = hidden_word(&released, &visible, &words) {
                found.push(format!("{}: {word} in {}", file.display(), words.join(" ")));
            }
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// The command lines in `text`: after a backquote, a prompt or a colon, or at the start of a line.
fn mentions(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().flat_map(|line| {
        line.match_indices("mesh ").filter_map(move |(at, _)| {
            let before = line[..at].trim_end();
            let starts = ["`", "$", "sudo", "run:", "Run:", "&&", "command=\""];
            let is_command =
                before.is_empty() || starts.iter().any(|start| before.ends_with(start));
            let command = line[at..].split(['`', '"', '\\', ';', '|', '&', '#']).next()?;
            is_command.then(|| command.split_whitespace().collect())
        })
    })
}

fn hidden_word(released: &Command, visible: &Command, words: &[&str]) -> Option<String> {
    let given: Vec<_> = words.iter().map(OsString::from).collect();
    if to_visible(released, given.clone()) != given {
        return Some(words[1].to_owned());
    }
    let mut command = visible;
    for word in words[1..].iter().take_while(|word| **word != "--") {
        command = command.find_subcommand(word).unwrap_or(command);
        let long = word.strip_prefix("--").unwrap_or_default();
        let is_hidden = |arg: &Arg| {
            arg.get_all_aliases().unwrap_or_default().contains(&long)
                || (arg.is_hide_set() && arg.get_long() == Some(long))
        };
        if command.get_arguments().any(is_hidden) {
            return Some((*word).to_owned());
        }
    }
    None
}

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn find_files(path: &Path, files: &mut Vec<PathBuf>) {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.for_each(|entry| find_files(&entry.unwrap().path(), files)),
        Err(_) => files.push(path.to_owned()),
    }
}

#[test]
fn guessed_command_gets_a_tip_that_exists() {
    let (released, visible) = (command_tree(ADDITIONS), visible_commands());
    for (typed, meant) in GUESSES {
        let words = Vec::from_iter(["mesh"].into_iter().chain(typed.split(' ')).map(Into::into));
        let mut error = visible.clone().try_get_matches_from(&words).unwrap_err();
        correct_tip(&released, &words, &mut error);
        let text = error.to_string();
        assert!(text.contains(&format!("'mesh {meant}'")) && !text.contains("similar"), "{text}");
        assert!(meant.split(' ').try_fold(&visible, Command::find_subcommand).is_some(), "{meant}");
    }
}
