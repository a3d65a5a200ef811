//! The spellings that help and the manual show, and the released ones that keep working.
//!
//! The released types define the commands at their released paths. [`visible_tree`] rearranges that
//! tree. A command line is first checked against the visible tree, which produces all help and usage
//! errors, and then read by the released tree. Each is given the line in its own spelling.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, Command};

/// A spelling that is hidden, and the visible one that it stands for.
#[derive(Clone, Copy)]
pub(super) enum Spelling {
    /// A command that is defined at the first path, and shown at the second.
    Moved(&'static str, &'static str),
    /// Another path of a visible command.
    Alias(&'static str, &'static str),
    /// A command's released path, a flag, and its visible name.
    Flag(&'static str, &'static str, &'static str),
    /// A command's released path, a flag, and the other flag that users see in its place.
    #[cfg_attr(not(test), expect(dead_code, reason = "only the reference names the other flag"))]
    Replaced(&'static str, &'static str, &'static str),
}

use Spelling::{Alias, Flag, Moved, Replaced};

/// Every hidden spelling. A command's help lists what moved into it in this order. Nothing may move
/// into a command that takes a name, such as `usage`, because it would shadow that name.
pub(super) const SPELLINGS: &[Spelling] = &[
    Moved("exec", "service exec"),
    Moved("adopt", "service discover"),
    Moved("secret", "service secret"),
    Moved("quota", "service quota"),
    Moved("sources", "service sources"),
    Moved("lint", "policy lint"),
    Moved("fmt", "policy fmt"),
    Moved("test", "policy test"),
    Moved("schema", "policy schema"),
    Moved("get", "policy get"),
    Moved("export", "policy export"),
    Moved("delete", "policy delete"),
    Moved("log", "policy log"),
    Moved("show", "policy show"),
    Moved("diff", "policy diff"),
    Moved("rollback", "policy rollback"),
    Moved("confirm", "policy confirm"),
    Moved("wait", "policy wait"),
    Moved("access", "policy access"),
    Moved("suggest", "policy suggest"),
    Moved("top", "traffic top"),
    Moved("edges", "traffic edges"),
    Moved("stat", "traffic stat"),
    Moved("tap", "traffic tap"),
    Moved("slow", "traffic slow"),
    Moved("denied", "traffic denied"),
    Moved("site", "gateway site"),
    Moved("key", "gateway key"),
    Moved("user", "gateway user"),
    Moved("import nginx", "gateway import"),
    Moved("leave", "node leave"),
    Moved("group", "node group"),
    Moved("proxy", "agent proxy"),
    Moved("intercept", "agent intercept"),
    Moved("net", "agent net"),
    Moved("init", "server init"),
    Moved("members", "server members"),
    Moved("snapshot", "server snapshot"),
    Moved("kek", "server kek"),
    Moved("login", "auth login"),
    Moved("logout", "auth logout"),
    Moved("logins", "auth logins"),
    Moved("audit", "auth audit"),
    Moved("revoke", "ca revoke"),
    Moved("import consul", "consul import"),
    Moved("kv", "consul kv"),
    Moved("debug", "doctor bundle"),
    Alias("import", "consul"),
    Alias("nodes", "node list"),
    Alias("servers", "server"),
    Alias("sites", "gateway site list"),
    Alias("tokens", "token list"),
    Alias("policy plan", "plan"),
    Alias("policy apply", "apply"),
    Flag("agent reload", "for", "max-wait"),
    Flag("group join", "for", "max-wait"),
    Flag("leave", "for", "max-wait"),
    Flag("node drain", "for", "max-wait"),
    Flag("rollout watch", "for", "max-wait"),
    Flag("service drain", "for", "max-wait"),
    Flag("wait", "for", "max-wait"),
    Flag("server add", "wait", "max-wait"),
    Flag("key create", "for", "service"),
    Flag("key list", "for", "service"),
    Flag("key revoke", "for", "service"),
    Flag("secret delete", "for", "service"),
    Flag("secret list", "for", "service"),
    Flag("secret set", "for", "service"),
    Flag("audit list", "by", "author"),
    Flag("ca rotate", "force", "advance"),
    Flag("ca rotate", "plan", "dry-run"),
    Flag("dev", "check", "self-test"),
    Flag("import consul", "from", "url"),
    Flag("log", "limit", "count"),
    Flag("revoke", "key", "public-key"),
    Flag("server transfer", "to", "leader"),
    Flag("service add", "check", "health-check"),
    Flag("usage", "from", "starting"),
    Flag("why", "user", "user-source"),
    Replaced("adopt", "--minutes", "--duration"),
    Replaced("events", "-f", "--follow"),
];

/// The commands that only hold moved ones, with their examples.
const NOUNS: &[(&str, &str)] = &[
    ("policy", "mesh policy lint policy/\n  mesh policy log\n  mesh policy rollback v12"),
    ("traffic", "mesh traffic top\n  mesh traffic tap orders --status 5xx"),
    ("gateway", "mesh gateway site list\n  mesh gateway key list"),
    ("consul", "mesh consul import /etc/consul.d --out imported\n  mesh consul kv list"),
];

/// Gives the flags of the released tree their visible names. The released names become aliases.
pub(crate) fn rename_flags(root: Command) -> Command {
    SPELLINGS.iter().fold(root, |root, spelling| match *spelling {
        Flag(path, old, new) => edit(root, path, &|command| {
            command.mut_args(|arg| match arg.get_long() == Some(old) {
                true => arg.long(new).alias(old),
                false => arg,
            })
        }),
        Replaced(path, name, _) => {
            edit(root, path, &|command| command.mut_args(|arg| hide(arg, name)))
        }
        Moved(..) | Alias(..) => root,
    })
}

fn hide(arg: Arg, name: &str) -> Arg {
    match arg.get_short().filter(|short| name.chars().eq(['-', *short])) {
        Some(short) => arg.short(None).short_alias(short),
        None if arg.get_long().is_some_and(|long| name == format!("--{long}")) => arg.hide(true),
        None => arg,
    }
}

/// Returns the tree that help, completions, man pages and the reference show.
pub(crate) fn visible_tree(released: &Command) -> Command {
    // clap cannot remove a subcommand, so this builds a new root.
    let is_hidden = |command: &&Command| paths().any(|(hidden, _)| hidden == command.get_name());
    let nouns = NOUNS.iter().map(|(name, examples)| {
        let noun = Command::new(*name).subcommand_required(true).arg_required_else_help(true);
        noun.after_help(format!("Examples:\n  {examples}"))
    });
    let root = Command::new("mesh")
        .version(env!("CARGO_PKG_VERSION"))
        .propagate_version(true)
        .subcommand_required(true)
        .arg_required_else_help(true)
        .about(released.get_about().cloned().unwrap_or_default())
        .after_help(released.get_after_help().cloned().unwrap_or_default())
        .args(released.get_arguments().cloned())
        .subcommands(released.get_subcommands().filter(|command| !is_hidden(command)).cloned())
        .subcommands(nouns);
    let root = moves().zip(100..).fold(root, |root, ((from, to), position)| {
        let found = from.split(' ').try_fold(released, |parent, name| parent.find_subcommand(name));
        let (Some(command), Some((parent, name))) = (found, to.rsplit_once(' ')) else {
            return root;
        };
        let command = command.clone().name(name).display_order(position);
        edit(root, parent, &|parent| parent.subcommand(command.clone()))
    });
    // Typo tips would offer the alias `servers`.
    super::help::describe(edit(root, "server", &|server| server.alias(None)))
}

/// What people type for a command that has another name. A similar spelling would mislead them.
const GUESSES: &[(&str, &str)] = &[
    ("backup", "server snapshot save"),
    ("restore", "server snapshot restore"),
    ("dashboard", "ui"),
    ("drain", "node drain"),
    ("health", "status"),
    ("logs", "traffic tap"),
    ("upgrade", "agent reload"),
    ("register", "service add"),
    ("node join", "join"),
    ("server status", "server list"),
    ("service register", "service add"),
    ("service deregister", "service remove"),
];

/// Makes the tip of a usage error name a visible spelling. `words` are in the released spelling.
pub(crate) fn correct_tip(root: &Command, words: &[OsString], error: &mut clap::Error) {
    let text = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let (flag, unknown) = (text(ContextKind::SuggestedArg), text(ContextKind::InvalidSubcommand));
    let positions = command_positions(root, words);
    for spelling in SPELLINGS {
        match *spelling {
            Flag(path, hidden, visible)
                if flag == format!("--{hidden}")
                    && find_path(words, &positions, path).is_some() =>
            {
                let tip = ContextValue::String(format!("--{visible}"));
                error.insert(ContextKind::SuggestedArg, tip);
            }
            Moved(hidden, visible) if unknown.strip_suffix('s').unwrap_or(&unknown) == hidden => {
                let tip = ContextValue::String(format!("mesh {visible}"));
                error.insert(ContextKind::SuggestedSubcommand, tip);
            }
            _ => {}
        }
    }
    let is_typed = |path: &str| {
        path.rsplit(' ').next() == Some(&unknown) && find_path(words, &positions, path).is_some()
    };
    if let Some((_, meant)) = GUESSES.iter().find(|(typed, _)| is_typed(typed)) {
        error.remove(ContextKind::SuggestedSubcommand);
        let tip = format!("you may be looking for 'mesh {meant}'");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    }
}

/// Replaces a hidden command path in a command line with the visible one.
pub(crate) fn to_visible(root: &Command, words: Vec<OsString>) -> Vec<OsString> {
    replace_path(root, words, paths())
}

/// Replaces a visible command path in a command line with the one of the released tree.
pub(crate) fn to_released(root: &Command, words: Vec<OsString>) -> Vec<OsString> {
    replace_path(root, words, moves().map(|(released, visible)| (visible, released)))
}

fn moves() -> impl Iterator<Item = (&'static str, &'static str)> {
    SPELLINGS.iter().filter_map(|spelling| match *spelling {
        Moved(released, visible) => Some((released, visible)),
        _ => None,
    })
}

/// Every hidden command path, with the visible one.
pub(super) fn paths() -> impl Iterator<Item = (&'static str, &'static str)> {
    SPELLINGS.iter().filter_map(|spelling| match *spelling {
        Moved(hidden, visible) | Alias(hidden, visible) => Some((hidden, visible)),
        _ => None,
    })
}

/// Applies the first of `pairs` whose path the command line starts with. Global flags may stand
/// before and between the words of the path.
fn replace_path(
    root: &Command, mut words: Vec<OsString>,
    mut pairs: impl Iterator<Item = (&'static str, &'static str)>,
) -> Vec<OsString> {
    let positions = command_positions(root, &words);
    let found = pairs.find_map(|(from, to)| Some((find_path(&words, &positions, from)?, to)));
    if let Some((path @ [first, ..], to)) = found {
        for &at in path.iter().rev() {
            words.remove(at);
        }
        words.splice(*first..*first, to.split(' ').map(OsString::from));
    }
    words
}

/// Returns the positions of the words of `path`, if the command line starts with it.
fn find_path<'a>(words: &[OsString], positions: &'a [usize], path: &str) -> Option<&'a [usize]> {
    let found = positions.get(..path.split(' ').count())?;
    found.iter().zip(path.split(' ')).all(|(&at, name)| words[at] == name).then_some(found)
}

/// The positions of the words that can name commands: those before the first flag that is not
/// global, except the values of global flags and a leading `help`.
fn command_positions(root: &Command, words: &[OsString]) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut words = words.iter().map(|word| word.to_string_lossy()).enumerate().skip(1);
    while let Some((at, word)) = words.next() {
        if !word.starts_with('-') {
            positions.extend((word != "help" || !positions.is_empty()).then_some(at));
            continue;
        }
        match root.get_arguments().find_map(|arg| value_follows(arg, &word)) {
            Some(true) => drop(words.next()),
            Some(false) => {}
            None => break,
        }
    }
    positions
}

/// Returns whether the next word is the value of `word`, or `None` if `word` is not the flag `arg`.
fn value_follows(arg: &Arg, word: &str) -> Option<bool> {
    let rest = match word.strip_prefix("--") {
        Some(long) => long
            .strip_prefix(arg.get_long()?)
            .filter(|rest| rest.is_empty() || rest.starts_with('='))?,
        None => word.strip_prefix('-')?.strip_prefix(arg.get_short()?)?,
    };
    Some(rest.is_empty() && arg.get_action().takes_values())
}

/// Applies `change` to the command at `path`, whose words are separated by spaces.
pub(super) fn edit(command: Command, path: &str, change: &dyn Fn(Command) -> Command) -> Command {
    if path.is_empty() {
        return change(command);
    }
    let (name, rest) = path.split_once(' ').unwrap_or((path, ""));
    command.mut_subcommands(|child| match child.get_name() == name {
        true => edit(child, rest, change),
        false => child,
    })
}

#[cfg(test)]
mod tests;
