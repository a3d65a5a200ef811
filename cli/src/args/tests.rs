#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::collections::BTreeMap;
use std::path::Path;

use super::additions::{ADDITIONS, Addition, command_tree, visible_commands};
use super::*;
use crate::Invocation;
use crate::commands::{completions, man};

fn parsed(words: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(words.split_whitespace())
}

#[test]
fn command_tree_passes_clap_assertions() {
    command_tree(ADDITIONS).debug_assert();
    help::format(visible_commands()).debug_assert();
}

#[test]
fn every_addition_names_its_own_command() {
    let commands = all_commands(&command_tree(ADDITIONS), &[]);
    for Addition { path, .. } in ADDITIONS {
        assert!(commands.iter().any(|(words, _)| words[1..] == **path), "no command {path:?}");
        let below = ADDITIONS.iter().filter(|other| other.path.starts_with(path));
        assert_eq!(below.count(), 1, "{path:?} hides another addition");
    }
}

#[test]
fn node_names_are_read_in_any_case() {
    for words in ["adopt", "debug --node", "proxy status", "revoke --node", "tap web --node"] {
        let cli = parsed(&format!("mesh {words} WEB-01")).unwrap();
        assert!(format!("{cli:?}").contains("web-01"), "{words}");
    }
    let cli = parsed("mesh why node:WEB-01 db").unwrap();
    assert!(format!("{cli:?}").contains("web-01"), "{cli:?}");
}

#[test]
fn yes_is_accepted_and_its_absence_selects_the_released_variant() {
    let cases = [
        ("join ctl-1", "Join("),
        ("rollback v1", "Rollback("),
        ("service rm web", "Service(Remove {"),
        ("service maintenance web on", "Service(Maintenance("),
    ];
    let command =
        |line: &str| format!("{:?}", parse(line.split(' ').map(OsString::from)).unwrap().command);
    for (words, released) in cases {
        assert!(command(&format!("mesh {words}")).starts_with(released), "{words}");
        assert!(command(&format!("mesh {words} --yes")).contains("yes: true"), "{words}");
    }
}

/// Collects the path and environment variable of every flag.
fn flags(command: &clap::Command, path: &str, all: &mut BTreeMap<String, String>) {
    for arg in command.get_arguments().filter(|arg| !arg.is_positional()) {
        let id = arg.get_id().as_str();
        if ["help", "version"].contains(&id) || (arg.is_global_set() && !path.is_empty()) {
            continue;
        }
        let env = arg.get_env().map(|env| env.to_string_lossy().into_owned());
        let flag = format!("{path} --{}", arg.get_long().unwrap_or("no long form"));
        assert!(env.is_some(), "{flag} has no environment variable");
        all.insert(flag, env.unwrap_or_default());
    }
    for sub in command.get_subcommands() {
        flags(sub, format!("{path} {}", sub.get_name()).trim_start(), all);
    }
}

#[test]
fn every_flag_has_its_own_environment_variable() {
    let mut all = BTreeMap::new();
    flags(&command_tree(ADDITIONS), "", &mut all);
    let mut owners: BTreeMap<&str, &str> = BTreeMap::new();
    for (flag, env) in &all {
        assert!(env.starts_with("MESH_"), "{flag} has {env}");
        // Flags with the same meaning share a variable.
        let shared = [
            "MESH_AGENT_SOCKET",
            "MESH_PEER_API_ADDRESS",
            "MESH_PEER_YES",
            "MESH_PROXY_TO",
            "MESH_ROLLOUT_MESSAGE",
        ]
        .contains(&env.as_str());
        if shared || env.starts_with("MESH_SERVER_") {
            continue;
        }
        let other = owners.insert(env, flag);
        assert_eq!(other, None, "{env} is also used by {flag}");
    }
    for (flag, env) in [
        (" --addr", "MESH_ADDR"),
        (" --token", "MESH_TOKEN"),
        (" --token-file", "MESH_TOKEN_FILE"),
        (" --cacert", "MESH_CACERT"),
        (" --output", "MESH_OUTPUT"),
        ("apply --prune", "MESH_APPLY_PRUNE"),
        ("service add --socket", "MESH_AGENT_SOCKET"),
    ] {
        assert_eq!(all.get(flag).map(String::as_str), Some(env), "{flag}");
    }
}

#[test]
fn valid_command_lines_parse() {
    let good = [
        "mesh services",
        "mesh services -o json --addr a:1,b:2",
        "mesh --addr a:1 services",
        "mesh get",
        "mesh get allow.orders/readers",
        "mesh get service orders",
        "mesh apply policies/ --prune --if-version v12 -m why",
        "mesh apply -f policies/ -f -",
        "mesh why web orders",
        "mesh why node:web-7 orders GET /v2/x -H a:b -H c=d",
        "mesh why spiffe://td/ns/default/dc/dc1/svc/web orders",
        "mesh token create --node web-7 --service web,batch-* --ttl 1h",
        "mesh token rm t-1",
        "mesh token renew --ttl 30d --out next.token",
        "mesh token rescue --config /etc/mesh/meshd.toml",
        "mesh ca rotate --compromised --yes",
        "mesh access",
        "mesh access audit",
        "mesh access enforce --yes",
        "mesh audit list --of nodes",
        "mesh login --token-file a.token --name alice --ttl 8h",
        "mesh logins --login-file alice.json",
        "mesh apply policies/ --confirm 5m",
        "mesh confirm",
        "mesh confirm v13 --undo",
        "mesh log -n 5",
        "mesh show v12",
        "mesh diff v12",
        "mesh rollback",
        "mesh exec web -- curl -o /dev/null --timeout 1 -- x",
        "mesh diff 12 v14",
        "mesh rollback v12 -m why --confirm 5m --if-version v14",
        "mesh revoke --operator alice",
        "mesh server ls",
        "mesh server add ctl-4 --ttl 10m --out ctl-4.token --wait 5m",
        "mesh server remove ctl-4",
        "mesh server recover --epoch 7 --yes --config /etc/mesh/meshd.toml",
        "mesh server recover --backup mesh.snap --api-address ctl-1:7300",
        "mesh servers ls",
        "mesh service rm web-1",
        "mesh proxy status",
        "mesh agent reload --for 2m",
        "mesh agent certificate prometheus --out /var/lib/x",
        "mesh intercept plan --etc /srv/mesh",
        "mesh intercept apply --confirm 60s --probe 10.0.0.5:5432,[fd00::1]:80",
        "mesh intercept explain 10.0.0.5:5432 --user shop --unit web.service -o json",
        "mesh net up --state /srv/state",
        "mesh net down --only rules",
        "mesh net join web@1.service",
        "mesh edges",
        "mesh edges orders --since 6h",
        "mesh stat orders --since 30m",
        "mesh denied orders",
        "mesh top orders --every 1s",
        "mesh proxy endpoints --to orders -o json",
        "mesh proxy endpoints web-7 --to orders",
        "mesh tap orders --from web --path /v2 --method GET --status 5xx -n 5 --duration 1m",
        "mesh tap web --to orders --node web-7,web-8",
        "mesh tap orders --when flags",
        "mesh slow",
        "mesh slow orders --since 5m -n 3",
        "mesh events --since 15m -f",
        "mesh debug --node web-7,db-1 --out -",
        "mesh snapshot save -",
        "mesh revoke spiffe://td/dc/dc1/node/web-7 --reason gone",
        "mesh wait --revision 1.42 --for 5s",
        "mesh completions bash",
        "mesh join ctl-1:7300 --token-file -",
        "mesh service add -f -",
        "mesh service add web --port 80 --check grpc:web.v1.Web --check ttl:30s --check unit",
        "mesh service pass web-1",
        "mesh service warn web-1 slow",
        "mesh service maintenance web on --reason disk",
        "mesh service drain web-1 --wait --for 30s",
        "mesh service undrain web-1",
        "mesh service adopt nginx.service --port 80 --dry-run",
        "mesh adopt --minutes 5 --out found/",
        "mesh doctor",
        "mesh doctor dns -o json",
    ];
    for words in good {
        let got = parsed(words);
        assert!(got.is_ok(), "{words}: {}", got.unwrap_err());
    }
}

#[test]
fn invalid_command_lines_exit_with_2() {
    let bad = [
        "mesh nonsense",
        "mesh ui --listen 0.0.0.0:7310",
        "mesh stat",
        "mesh edges --since 7h",
        "mesh denied --since 61m",
        "mesh apply",
        "mesh apply --if-version x .",
        "mesh why web",
        "mesh why web orders GET",
        "mesh why Web orders",
        "mesh why node:web! orders",
        "mesh services -o xml",
        "mesh services --stale --consistent",
        "mesh services --timeout 10",
        "mesh node policy web-7",
        "mesh revoke",
        "mesh intercept",
        "mesh intercept explain 10.0.0.5",
        "mesh net join web",
        "mesh login --name Alice",
        "mesh diff",
        "mesh show latest",
        "mesh rollback latest",
        "mesh exec web",
        "mesh exec web curl",
        "mesh service add web --port 0",
        "mesh service add web --port 80 --check ftp",
        "mesh service add web --port 80 --check ttl:often",
        "mesh service maintenance web maybe",
        "mesh doctor feelings",
        "mesh service add web --port 80 -f x.toml",
        "mesh token create --node a --server b",
        "mesh wait --revision 42",
        "mesh tap",
        "mesh tap orders --to db --from web",
        "mesh tap orders --status 6xx",
        "mesh tap orders -n 0",
        "mesh tap orders --when stauts",
        "mesh ca rotate --compromised --intermediates",
        "mesh access strict",
    ];
    for words in bad {
        let got = parsed(words);
        assert_eq!(got.err().map(|reason| reason.exit_code()), Some(2), "{words}");
    }
}

/// Every command in the tree, with the words that select it.
pub(super) fn all_commands(
    command: &clap::Command, parent: &[String],
) -> Vec<(Vec<String>, clap::Command)> {
    let path = [parent, &[command.get_name().to_owned()]].concat();
    let below = command.get_subcommands().flat_map(|child| all_commands(child, &path));
    below.chain([(path.clone(), command.clone())]).collect()
}

fn help_screen(path: &[String], flag: &str) -> String {
    let words = path.iter().map(String::as_str).chain([flag]);
    help::format(visible_commands()).try_get_matches_from(words).unwrap_err().to_string()
}

#[test]
fn every_command_has_an_example_and_every_example_parses() {
    for (path, command) in all_commands(&visible_commands(), &[]) {
        let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let examples = text.split_once("Examples:\n").unwrap_or_default().1.replace("\\\n", " ");
        let examples: Vec<_> = examples.lines().flat_map(commands).collect();
        assert!(examples.iter().any(|words| words.starts_with(&path)), "{path:?} has no example");
        for words in examples.iter().filter(|words| words[0] == "mesh") {
            let got = Invocation::parse_with(ADDITIONS, words.iter().map(OsString::from));
            assert!(got.is_ok(), "{words:?}: {}", got.unwrap_err());
        }
    }
}

#[test]
fn every_command_in_a_remedy_is_complete() {
    let value = |field: &str| match field {
        "tap" => "web --to orders --path /cart --status 5xx",
        "request" => " GET /cart/1",
        "amount" => "100",
        "keys" => " --key user=VALUE",
        _ => "orders",
    };
    for (name, text) in mesh_core::remedy::ALL {
        for command in text.split('`').skip(1).step_by(2).filter(|it| it.starts_with("mesh ")) {
            let parts = command.split(['{', '}']).enumerate();
            let line = String::from_iter(
                parts.map(|(at, part)| if at % 2 == 1 { value(part) } else { part }),
            );
            let line = line.replace("HOST:PORT", "ctl:7400").replace("PORT", "8080");
            let got = Invocation::parse_with(ADDITIONS, line.split(' ').map(OsString::from));
            assert!(got.is_ok(), "{name}: {line}: {}", got.unwrap_err());
        }
    }
}

#[test]
fn root_help_lists_every_command_once_on_one_screen() {
    let root = visible_commands();
    let screen = help_screen(&["mesh".to_owned()], "--help");
    let rows = screen.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let mut listed: Vec<_> = rows.chain(help::OTHERS.iter().copied()).collect();
    let mut all: Vec<_> = root.get_subcommands().map(clap::Command::get_name).collect();
    listed.sort_unstable();
    all.sort_unstable();
    assert_eq!(listed, all, "put new commands under a noun, in `spellings::SPELLINGS`");
    assert!(screen.lines().count() <= 40, "{screen}");
    assert!(screen.lines().all(|line| line.len() <= 80), "a summary is too long:\n{screen}");
}

/// Two flags with one name and different kinds of values cannot mean the same.
#[test]
fn flags_with_one_name_take_one_kind_of_value() {
    // Where output goes, where a call or a proposal comes from, and the keys to group by.
    let varying = ["--out", "--from", "--by"];
    let mut seen = BTreeMap::new();
    for (path, command) in all_commands(&visible_commands(), &[]) {
        for arg in command.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let Some(long) = arg.get_long().map(|long| format!("--{long}")) else { continue };
            let mut uses = vec![];
            uses.extend(arg.get_short().map(|short| (format!("-{short}"), long.clone())));
            let kind = match arg.get_action().takes_values() {
                true if varying.contains(&long.as_str()) => "a value".to_owned(),
                true => arg.get_value_names().unwrap()[0].to_string(),
                false => "a switch".to_owned(),
            };
            uses.push((long, kind));
            for (flag, kind) in uses {
                let (first, owner) =
                    seen.entry(flag.clone()).or_insert((kind.clone(), path.clone()));
                assert_eq!(*first, kind, "{flag} of {owner:?} and of {path:?}");
            }
        }
    }
}

#[test]
fn only_long_help_names_environment_variables_and_never_their_values() {
    for (path, command) in all_commands(&visible_commands(), &[]) {
        assert!(!help_screen(&path, "-h").contains("[env:"), "{path:?}");
        let long = help_screen(&path, "--help");
        let shown = command.get_arguments().filter(|arg| !arg.is_hide_set());
        let own = shown.filter_map(|arg| arg.get_env()?.to_str());
        for env in own.chain(["MESH_TOKEN"]).filter(|_| path.len() > 1) {
            assert!(long.contains(&format!("{env}]")), "{env} is missing from:\n{long}");
        }
    }
}

#[test]
fn completions_and_man_pages_cover_the_commands() {
    let bash = completions::completions(clap_complete::Shell::Bash, visible_commands());
    assert!(bash.contains("snapshot") && bash.contains("--if-version"));
    let dir = tempfile::tempdir().unwrap();
    man::run(dir.path(), visible_commands()).unwrap();
    for page in ["mesh.1", "mesh-why.1", "mesh-token-create.1", "mesh-policy-log.1"] {
        assert!(dir.path().join(page).is_file(), "{page}");
    }
}

#[test]
fn man_pages_cover_the_daemons() {
    let dir = tempfile::tempdir().unwrap();
    man::run(dir.path(), visible_commands()).unwrap();
    for (page, want) in [("meshd.8", "autopilot"), ("mesh-agent.8", "limits"), ("meshd-init.8", "")]
    {
        let text = std::fs::read_to_string(dir.path().join(page)).unwrap();
        assert!(text.starts_with(".ie") && text.contains(want), "{page}: {text}");
    }
    for file in ["meshd.toml", "agent.toml"] {
        let text = std::fs::read_to_string(dir.path().join(file)).unwrap();
        assert!(text.lines().all(|line| line.is_empty() || line.starts_with('#')), "{text}");
    }
}

#[test]
fn commands_in_the_manual_parse() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    let mut pages = vec![root.join("README.md"), root.join("CONTRIBUTING.md")];
    find_pages(&root.join("docs"), &mut pages);
    let (mut count, mut failures) = (0, Vec::new());
    for page in pages {
        let text = std::fs::read_to_string(&page).unwrap().replace("\\\n", " ");
        for words in shell_lines(&text).flat_map(commands).filter(|words| words[0] == "mesh") {
            count += 1;
            // `--help` and `--version` are errors with exit code 0.
            let parsed = Invocation::parse_with(ADDITIONS, words.iter().map(OsString::from));
            if let Some(reason) = parsed.err().filter(|reason| reason.exit_code() != 0) {
                failures.push(format!("{}: {words:?}: {reason}", page.display()));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count > 30, "{count} commands");
}

/// Finds the hand-written Markdown pages below `dir`.
fn find_pages(dir: &Path, pages: &mut Vec<PathBuf>) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            find_pages(&path, pages);
        } else if path.extension().is_some_and(|end| end == "md") && !path.ends_with("cli.md") {
            pages.push(path);
        }
    }
}

/// The lines of shell blocks and indented blocks, and the `$ ` lines of other fenced blocks.
fn shell_lines(page: &str) -> impl Iterator<Item = &str> {
    let mut fence = None;
    page.lines().filter_map(move |line| {
        if let Some(language) = line.trim_start().strip_prefix("```") {
            fence = if fence.is_none() { Some(language) } else { None };
            return None;
        }
        match fence {
            Some("sh" | "bash" | "shell") => Some(line),
            Some(_) => line.trim_start().strip_prefix("$ "),
            None => line.strip_prefix("    "),
        }
    })
}

/// Splits a shell line into commands and words, without comments, redirections and `sudo`.
fn commands(line: &str) -> Vec<Vec<String>> {
    let mut all = vec![Vec::new()];
    let mut word = String::new();
    let mut quote = None;
    for c in line.strip_prefix("$ ").unwrap_or(line).chars().chain([' ']) {
        match c {
            '"' | '\'' if quote.is_none() => quote = Some(c),
            c if quote == Some(c) => quote = None,
            c if quote.is_some() || !c.is_whitespace() => word.push(c),
            _ => match std::mem::take(&mut word).as_str() {
                "" => {}
                "#" => break,
                ";" | "|" | "&&" | "||" | "&" | "sudo" => all.push(Vec::new()),
                word if word.starts_with(['>', '<']) || word.starts_with("2>") => break,
                word => all.last_mut().unwrap().push(word.to_owned()),
            },
        }
    }
    all.retain(|words| !words.is_empty());
    all
}
