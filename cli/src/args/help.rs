//! The layout of the help screens.
//!
//! Only the parser uses this layout. Man pages and completions are generated from the plain visible
//! tree.

use clap::{Arg, Command};

use super::spellings::edit;

/// The headings of `mesh --help` and their commands. clap has no headings for subcommands.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["dev", "setup", "join"]),
    ("Every day", &["status", "services", "why", "plan", "apply", "events", "doctor", "ui"]),
    (
        "Services and traffic",
        &["service", "policy", "traffic", "rollout", "scale", "gateway", "usage", "consul"],
    ),
    ("Hosts and security", &["node", "agent", "server", "peer", "token", "auth", "ca"]),
];

/// The commands that `mesh --help` names in one line.
pub(super) const OTHERS: &[&str] = &["completions", "man", "version"];

/// The summaries of the commands that hold moved ones.
const SUMMARIES: &[(&str, &str)] = &[
    ("service", "Register, inspect and drain services; manage secrets and quotas"),
    ("policy", "Check policy files; inspect and roll back applied policy"),
    ("traffic", "Watch rates, latency, live requests and denials"),
    ("gateway", "Manage and import sites, and end users' API keys and sessions"),
    ("consul", "Import Consul's configuration; use its KV store"),
    ("node", "List, drain and remove nodes; manage groups of hosts"),
    ("agent", "Reload an agent, inspect its proxy, intercept its host's traffic"),
    ("server", "Create, back up, change and recover the control servers"),
    ("auth", "Log in, set up single sign-on, read the audit log"),
    ("ca", "Inspect and rotate the CA; revoke certificates"),
];

/// What the value of a flag is, where clap would print the name of its field.
const VALUE_NAMES: &[(&str, &[&str])] = &[
    (
        "TIME",
        &[
            "confirm",
            "duration",
            "every",
            "for",
            "max-wait",
            "since",
            "timeout",
            "token-ttl",
            "ttl",
        ],
    ),
    ("FILE", &["agent-config", "config", "file", "server-config", "token-out"]),
    ("SERVICE", &["from", "to"]),
    ("NAME", &["leader", "trust-domain"]),
    ("N", &["count"]),
];

/// Sets the summaries of the nouns and the names of the flags' values.
pub(super) fn describe(root: Command) -> Command {
    SUMMARIES.iter().fold(name_values(root), |root, (name, summary)| {
        edit(root, name, &|command| command.about(*summary).long_about(None))
    })
}

fn name_values(command: Command) -> Command {
    let name = |arg: Arg| {
        let long = arg.get_long().filter(|_| arg.get_action().takes_values()).unwrap_or_default();
        // That of `mesh service adopt --from`.
        let is_directory = arg.get_value_names().is_some_and(|names| names == ["DIR"]);
        match VALUE_NAMES.iter().find(|(_, flags)| flags.contains(&long) && !is_directory) {
            Some((name, _)) => arg.value_name(*name),
            None => arg,
        }
    };
    command.mut_args(name).mut_subcommands(name_values)
}

/// Groups the commands under headings, and moves environment variables from `-h` to `--help`.
pub(crate) fn format(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().unwrap_or_default());
            template += &format!("  {literal}{name:<9}{literal:#} {about}\n");
        }
    }
    template += &format!("{header}Other:{header:#} {}\n\n", OTHERS.join(", "));
    template += "`mesh COMMAND --help` shows examples, flags and the global options.\n";
    template += "Exit codes: 0 success, 1 negative result or refusal, 2 usage, 3 unreachable.\n";
    move_env_to_long_help(root.help_template(template))
}

/// Rewords clap's errors for numbers, which use Rust's terms, such as `1..=50`.
pub(crate) fn reword_number_error(error: clap::Error) -> clap::Error {
    let cause = std::error::Error::source(&error).map(ToString::to_string).unwrap_or_default();
    let range = cause.split_once(" is not in ").and_then(|(_, range)| range.split_once(".."));
    let expected = match range.map(|(min, max)| (min, max.strip_prefix('='))) {
        Some((min, Some(max))) => format!("expected a number from {min} to {max}"),
        Some((min, None)) => format!("expected at least {min}"),
        None if cause == "invalid digit found in string" => "expected a whole number".to_owned(),
        None if cause == "number too large to fit in target type" => "too large".to_owned(),
        None => return error,
    };
    let text = error.to_string().replace(&cause, &expected);
    clap::Error::raw(error.kind(), text.trim_start_matches("error: "))
}

pub(crate) fn move_env_to_long_help(command: Command) -> Command {
    let rewrite = |arg: Arg| {
        let Some(env) = arg.get_env() else { return arg };
        let help = arg.get_long_help().or(arg.get_help()).unwrap_or_default();
        let long_help = format!("{help} [env: {}]", env.display());
        arg.hide_env(true).long_help(long_help)
    };
    command.mut_args(rewrite).mut_subcommands(move_env_to_long_help)
}
