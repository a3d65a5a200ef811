//! The packet filter, by `nft`: one table is ours, and no other is ever touched.

use mesh_core::intercept::{TABLE, Table};
use mesh_core::unit::UnitPath;
use serde::{Deserialize, Serialize};

use super::units;
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess::{self, CommandOutput};

/// Lists our table as the kernel has it, without what changes by itself; empty if there is none.
///
/// # Errors
/// [`CliError::Refused`] if nftables may not be asked.
pub(crate) async fn listing() -> Result<String, CliError> {
    let words = [&LIST[..], &TABLE.split(' ').collect::<Vec<_>>()].concat();
    let ran = subprocess::run("nft", &words, None).await?;
    match ran.good {
        true => Ok(ran.out),
        false if ran.err.contains("No such file or directory") => Ok(String::new()),
        false => Err(refused(&ran)),
    }
}

/// What [`listing`] would be with `script` in force: by the same `nft`, in a network namespace that is
/// gone afterwards. So a script that nftables does not take is found before this host sees it.
///
/// # Errors
/// [`CliError::Refused`] if nftables does not take it.
pub(crate) async fn rehearse(script: &str) -> Result<String, CliError> {
    if !script.contains('{') {
        return Ok(String::new());
    }
    let list = format!("nft -f - && nft {} {TABLE}", LIST.join(" "));
    let ran = subprocess::run("unshare", &["--net", "sh", "-c", &list], Some(script)).await?;
    if ran.good { Ok(ran.out) } else { Err(script_refused(&ran, script)) }
}

/// Puts `script` in force in one step, and tells it of the units that run.
///
/// # Errors
/// [`CliError::Refused`]; then nothing has changed.
pub(crate) async fn load(script: &str) -> Result<(), CliError> {
    let put = async |text: String| subprocess::run("nft", &["-f", "-"], Some(&text)).await;
    load_by(put, script, units::running).await
}

/// The same, with `put` for nftables and `running` for what says which units of a script run.
async fn load_by(
    put: impl AsyncFn(String) -> Result<CommandOutput, CliError>, script: &str,
    running: impl Fn(&str) -> Vec<(UnitPath, String)>,
) -> Result<(), CliError> {
    let joins: String = running(script).into_iter().map(|(_, join)| join).collect();
    let all = put(format!("{script}{joins}")).await?;
    if all.good {
        return Ok(());
    }
    if joins.is_empty() {
        return Err(script_refused(&all, script));
    }
    // A unit that has ended since has no cgroup any more, for which nftables refuses all of it. Nobody's
    // end may keep the rules out.
    let rules = put(script.to_owned()).await?;
    if !rules.good {
        return Err(script_refused(&rules, script));
    }
    for (unit, join) in running(script) {
        let why = match put(join).await {
            Ok(joined) if joined.good => continue,
            Ok(joined) => joined.err.trim().to_owned(),
            Err(why) => why.to_string(),
        };
        note(&format!("connections of {unit} are not taken before it starts again: {why}"));
    }
    Ok(())
}

/// Takes our table away, if it is there.
///
/// # Errors
/// [`CliError::Refused`] if nftables may not be used.
pub(crate) async fn remove() -> Result<(), CliError> {
    load(&Table::removal()).await
}

/// Like [`refused`], and names the requirements of `units`: nft reports a kernel without them only as
/// "Operation not supported" or "No such file or directory".
fn script_refused(ran: &CommandOutput, script: &str) -> CliError {
    if !script.contains("socket cgroupv2") || ran.err.contains("not permitted") {
        return refused(ran);
    }
    CliError::Refused(format!(
        "{}\n  hint: `units` in intercept.toml needs Linux 5.13 or newer with CONFIG_NFT_SOCKET, and \
         nftables 0.9.9 or newer; without them, select the application by `users`",
        refused(ran)
    ))
}

fn refused(ran: &CommandOutput) -> CliError {
    let hint = match ran.err.contains("not permitted") {
        true => "\n  hint: run this as root",
        false => "",
    };
    CliError::Refused(format!("nftables refuses: {}{hint}", ran.err.trim()))
}

/// Who called a port of this host around the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Called {
    /// Where from.
    pub(crate) from: String,
    /// Which port.
    pub(crate) port: u16,
    /// The service behind it, if the files still say so.
    pub(crate) service: Option<String>,
    /// How it takes such calls.
    pub(crate) mode: Option<String>,
    /// How many connections were asked for, those tried again included.
    pub(crate) connections: u64,
    /// How long ago the last one was, in seconds.
    pub(crate) seconds_ago: u64,
}

/// Who called around the mesh, as the kernel counted it. The agent's own tries are left out. `table` says
/// whose the ports are.
///
/// # Errors
/// [`CliError::Refused`] if nftables may not be asked.
pub(crate) async fn callers(table: Option<&Table>) -> Result<Vec<Called>, CliError> {
    let mut all = Vec::new();
    for set in ["callers4", "callers6"] {
        let words = ["-j", "list", "set", "inet", "mesh", set];
        let ran = subprocess::run("nft", &words, None).await?;
        match ran.good {
            true => all.extend(read_callers(&ran.out, table)),
            false if ran.err.contains("No such file or directory") => {}
            false => return Err(refused(&ran)),
        }
    }
    all.sort_by(|a, b| (b.connections, &a.from, a.port).cmp(&(a.connections, &b.from, b.port)));
    Ok(all)
}

#[derive(Deserialize)]
struct Listed {
    nftables: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    set: Option<Set>,
}

#[derive(Deserialize)]
struct Set {
    #[serde(default)]
    timeout: u64,
    #[serde(default)]
    elem: Vec<Wrapped>,
}

#[derive(Deserialize)]
struct Wrapped {
    elem: Element,
}

#[derive(Deserialize)]
struct Element {
    val: Concat,
    #[serde(default)]
    expires: u64,
    counter: Option<Counter>,
}

#[derive(Deserialize)]
struct Concat {
    concat: (String, u16),
}

#[derive(Deserialize)]
struct Counter {
    packets: u64,
}

/// Pure: from what `nft -j` says.
fn read_callers(text: &str, table: Option<&Table>) -> Vec<Called> {
    let Ok(Listed { nftables }) = serde_json::from_str(text) else { return Vec::new() };
    let sets = nftables.into_iter().filter_map(|item| item.set);
    let called =
        sets.flat_map(|set| set.elem.into_iter().map(move |Wrapped { elem }| (set.timeout, elem)));
    let called = called.map(|(timeout, element)| {
        let (from, port) = element.val.concat;
        let door = table.and_then(|table| table.door(port));
        Called {
            service: door.map(|door| door.service.to_string()),
            mode: door.map(|door| door.mode.as_str().to_owned()),
            connections: element.counter.map_or(0, |counter| counter.packets),
            seconds_ago: timeout.saturating_sub(element.expires),
            from,
            port,
        }
    });
    let own = |from: &str| from.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    called.filter(|called| !own(&called.from)).collect()
}

/// Stateless and terse: counters and the members of sets change by themselves.
const LIST: [&str; 4] = ["-s", "-t", "list", "table"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::cell::RefCell;

    use mesh_core::intercept::{Door, Plaintext};

    use super::*;
    use crate::interception::tests::table;

    #[tokio::test]
    async fn a_unit_that_ends_meanwhile_does_not_keep_the_rules_out() {
        let running = |_: &str| -> Vec<(UnitPath, String)> {
            let (gone, web) = ("gone.service".parse().unwrap(), "web.service".parse().unwrap());
            vec![(gone, "join gone\n".to_owned()), (web, "join web\n".to_owned())]
        };
        let in_force = RefCell::new(Vec::new());
        let put = async |text: String| {
            let good = !text.contains("gone") && !text.contains("wrong");
            if good {
                in_force.borrow_mut().push(text);
            }
            Ok::<_, CliError>(CommandOutput { good, out: String::new(), err: String::new() })
        };
        load_by(&put, "rules\n", running).await.unwrap();
        assert_eq!(in_force.take(), ["rules\n", "join web\n"]);
        assert!(load_by(&put, "wrong\n", running).await.is_err());
        assert!(in_force.take().is_empty(), "units are told of rules that are not there");
    }

    #[tokio::test]
    async fn refused_unit_rules_name_the_kernel_requirement() {
        let by_unit = "socket cgroupv2 level 2 @unit_1 redirect to :15001";
        for (script, err, has_hint) in [
            (by_unit, "Operation not supported", true),
            (by_unit, "Operation not permitted", false),
            ("meta skuid 4242 redirect to :15001", "Operation not supported", false),
        ] {
            let put = async |_| {
                Ok(CommandOutput { good: false, out: String::new(), err: err.to_owned() })
            };
            let error = load_by(put, script, |_| Vec::new()).await.unwrap_err().to_string();
            assert!(error.contains(err), "{error}");
            assert_eq!(error.contains("Linux 5.13"), has_hint, "{error}");
        }
    }

    #[test]
    fn callers_are_read_as_nftables_lists_them() {
        let text = r#"{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"set": {"family": "inet",
            "name": "callers4", "timeout": 86400, "elem": [
            {"elem": {"val": {"concat": ["10.0.0.9", 8080]}, "expires": 86340,
                "counter": {"packets": 3, "bytes": 180}}},
            {"elem": {"val": {"concat": ["127.0.0.1", 8080]}, "expires": 86399,
                "counter": {"packets": 9, "bytes": 540}}}]}}]}"#;
        let door = Door { service: "orders".parse().unwrap(), mode: Plaintext::Audit };
        let table = Table { doors: [(8080, door)].into(), ..table() };
        let want = Called {
            from: "10.0.0.9".to_owned(),
            port: 8080,
            service: Some("orders".to_owned()),
            mode: Some("audit".to_owned()),
            connections: 3,
            seconds_ago: 60,
        };
        assert_eq!(read_callers(text, Some(&table)), [want]);
        assert_eq!(read_callers("{}", None), []);
    }
}
