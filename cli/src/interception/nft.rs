//! Runs `nft`. The mesh touches only its own nftables tables.

use std::collections::BTreeSet;

use mesh_core::intercept::{TABLE, Table};
use mesh_core::unit::UnitPath;
use serde::{Deserialize, Serialize};

use super::units;
use crate::error::CliError;
use crate::output::note;
use crate::util::subprocess::{self, CommandOutput};

/// Lists the mesh's table as the kernel has it, without counters and set elements. Empty if the
/// table does not exist.
///
/// # Errors
/// `CliError::Refused` if nftables cannot be queried.
pub(crate) async fn listing() -> Result<String, CliError> {
    listing_of(TABLE).await
}

/// Like `listing`, for any `table`.
pub(crate) async fn listing_of(table: &str) -> Result<String, CliError> {
    let args = [&LIST[..], &table.split(' ').collect::<Vec<_>>()].concat();
    let output = subprocess::run("nft", &args, None).await?;
    match output.success {
        true => Ok(output.stdout),
        false if is_absent(&output) => Ok(String::new()),
        false => Err(refused(&output)),
    }
}

/// Returns whether nft failed because the table or set does not exist. It has no exit code for that.
pub(crate) fn is_absent(output: &CommandOutput) -> bool {
    output.stderr.contains("No such file or directory")
}

/// Returns what `listing` would return with `script` applied, by running `nft` in a temporary
/// network namespace. An invalid script is therefore detected before it affects this host.
///
/// # Errors
/// `CliError::Refused` if nftables rejects the script.
pub(crate) async fn dry_run(script: &str) -> Result<String, CliError> {
    if !script.contains('{') {
        return Ok(String::new());
    }
    let list = format!("nft -f - && nft {} {TABLE}", LIST.join(" "));
    let output = subprocess::run("unshare", &["--net", "sh", "-c", &list], Some(script)).await?;
    if output.success { Ok(output.stdout) } else { Err(script_refused(&output, script)) }
}

/// Applies `script` atomically, and adds the cgroups of the units that are running.
///
/// # Errors
/// `CliError::Refused`, in which case nothing has changed.
pub(crate) async fn load(script: &str) -> Result<(), CliError> {
    let run_script = async |text: String| subprocess::run("nft", &["-f", "-"], Some(&text)).await;
    load_with(run_script, script, units::running).await
}

/// Implements `load`. `run_script` runs an nftables script, and `running` returns the running units of a
/// script.
async fn load_with(
    run_script: impl AsyncFn(String) -> Result<CommandOutput, CliError>, script: &str,
    running: impl Fn(&str) -> Vec<(UnitPath, String)>,
) -> Result<(), CliError> {
    let registrations: String =
        running(script).into_iter().map(|(_, registration)| registration).collect();
    let combined = run_script(format!("{script}{registrations}")).await?;
    if combined.success {
        return Ok(());
    }
    if registrations.is_empty() {
        return Err(script_refused(&combined, script));
    }
    // A unit that has exited meanwhile has no cgroup, which makes nftables reject the whole script.
    // That must not prevent the rules from being applied.
    let rules = run_script(script.to_owned()).await?;
    if !rules.success {
        return Err(script_refused(&rules, script));
    }
    for (unit, registration) in running(script) {
        let error = match run_script(registration).await {
            Ok(output) if output.success => continue,
            Ok(output) => output.stderr.trim().to_owned(),
            Err(error) => error.to_string(),
        };
        note(&format!("connections of {unit} will not be redirected until it restarts: {error}"));
    }
    Ok(())
}

/// Removes the mesh's table, if it exists.
///
/// # Errors
/// `CliError::Refused` if nftables cannot be used.
pub(crate) async fn remove() -> Result<(), CliError> {
    load(&Table::removal()).await
}

/// Like `refused`, but adds the requirements of `units`, because nft reports a kernel that lacks
/// them only as "Operation not supported" or "No such file or directory".
fn script_refused(output: &CommandOutput, script: &str) -> CliError {
    if !script.contains("socket cgroupv2") || output.stderr.contains("not permitted") {
        return refused(output);
    }
    CliError::Refused(format!(
        "{}\n  hint: `units` in intercept.toml needs Linux 5.13 or newer with CONFIG_NFT_SOCKET, and \
         nftables 0.9.9 or newer; without them, select the application by `users`",
        refused(output)
    ))
}

fn refused(output: &CommandOutput) -> CliError {
    let hint = match output.stderr.contains("not permitted") {
        true => "\n  hint: run this as root",
        false => "",
    };
    CliError::Refused(format!("nftables failed: {}{hint}", output.stderr.trim()))
}

/// A client that connected to a local port without going through the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct PlaintextCaller {
    /// The source address.
    pub(crate) from: String,
    /// The destination port.
    pub(crate) port: u16,
    /// The service on that port, if the host files still declare it.
    pub(crate) service: Option<String>,
    /// The service's plaintext mode.
    pub(crate) mode: Option<String>,
    /// The number of connection attempts, including retransmissions.
    pub(crate) connections: u64,
    /// Seconds since the last attempt.
    pub(crate) seconds_ago: u64,
}

/// Returns the clients that bypassed the mesh, as counted by the kernel. Loopback sources, such as
/// the agent, are omitted. `table` maps ports to services.
///
/// # Errors
/// `CliError::Refused` if nftables cannot be queried.
pub(crate) async fn callers(table: Option<&Table>) -> Result<Vec<PlaintextCaller>, CliError> {
    let mut all = Vec::new();
    for set in ["callers4", "callers6", "dialed4", "dialed6"] {
        let args = ["-j", "list", "set", "inet", "mesh", set];
        let output = subprocess::run("nft", &args, None).await?;
        match output.success {
            true => all.extend(read_callers(&output.stdout, table)),
            false if is_absent(&output) => {}
            false => return Err(refused(&output)),
        }
    }
    all.sort_by(|a, b| (b.connections, &a.from, a.port).cmp(&(a.connections, &b.from, b.port)));
    // A connection is counted before and after any translation, so the larger count is the true one.
    let mut seen = BTreeSet::new();
    all.retain(|caller| seen.insert((caller.from.clone(), caller.port)));
    Ok(all)
}

#[derive(Deserialize)]
struct NftListing {
    nftables: Vec<NftItem>,
}

#[derive(Deserialize)]
struct NftItem {
    set: Option<NftSet>,
}

#[derive(Deserialize)]
struct NftSet {
    #[serde(default)]
    timeout: u64,
    #[serde(default)]
    elem: Vec<NftElementWrapper>,
}

#[derive(Deserialize)]
struct NftElementWrapper {
    elem: NftElement,
}

#[derive(Deserialize)]
struct NftElement {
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

/// Parses the callers from the output of `nft -j`.
fn read_callers(text: &str, table: Option<&Table>) -> Vec<PlaintextCaller> {
    let Ok(NftListing { nftables }) = serde_json::from_str(text) else { return Vec::new() };
    let sets = nftables.into_iter().filter_map(|item| item.set);
    let callers = sets.flat_map(|set| {
        set.elem.into_iter().map(move |NftElementWrapper { elem }| (set.timeout, elem))
    });
    let callers = callers.map(|(timeout, element)| {
        let (from, port) = element.val.concat;
        let service_port = table.and_then(|table| table.door(port));
        PlaintextCaller {
            service: service_port.map(|service_port| service_port.service.to_string()),
            mode: service_port.map(|service_port| service_port.mode.as_str().to_owned()),
            connections: element.counter.map_or(0, |counter| counter.packets),
            seconds_ago: timeout.saturating_sub(element.expires),
            from,
            port,
        }
    });
    let is_loopback = |from: &str| from.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    callers.filter(|callers| !is_loopback(&callers.from)).collect()
}

/// List stateless (`-s`) and terse (`-t`), because counters and set elements change on their own.
const LIST: [&str; 4] = ["-s", "-t", "list", "table"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::cell::RefCell;

    use mesh_core::intercept::{Plaintext, ServicePort};

    use super::*;
    use crate::interception::tests::table;

    #[tokio::test]
    async fn exited_unit_does_not_block_the_rules() {
        let running = |_: &str| -> Vec<(UnitPath, String)> {
            let (gone, web) = ("gone.service".parse().unwrap(), "web.service".parse().unwrap());
            vec![(gone, "join gone\n".to_owned()), (web, "join web\n".to_owned())]
        };
        let in_force = RefCell::new(Vec::new());
        let run_script = async |text: String| {
            let good = !text.contains("gone") && !text.contains("wrong");
            if good {
                in_force.borrow_mut().push(text);
            }
            Ok::<_, CliError>(CommandOutput {
                success: good,
                stdout: String::new(),
                stderr: String::new(),
            })
        };
        load_with(&run_script, "rules\n", running).await.unwrap();
        assert_eq!(in_force.take(), ["rules\n", "join web\n"]);
        assert!(load_with(&run_script, "wrong\n", running).await.is_err());
        assert!(in_force.take().is_empty(), "units were added although the rules were rejected");
    }

    #[tokio::test]
    async fn refused_unit_rules_name_the_kernel_requirement() {
        let by_unit = "socket cgroupv2 level 2 @unit_1 redirect to :15001";
        for (script, err, has_hint) in [
            (by_unit, "Operation not supported", true),
            (by_unit, "Operation not permitted", false),
            ("meta skuid 4242 redirect to :15001", "Operation not supported", false),
        ] {
            let run_script = async |_| {
                Ok(CommandOutput { success: false, stdout: String::new(), stderr: err.to_owned() })
            };
            let error =
                load_with(run_script, script, |_| Vec::new()).await.unwrap_err().to_string();
            assert!(error.contains(err), "{error}");
            assert_eq!(error.contains("Linux 5.13"), has_hint, "{error}");
        }
    }

    #[test]
    fn callers_are_parsed_from_nft_json() {
        let text = r#"{"nftables": [{"metainfo": {"version": "1.0.6"}}, {"set": {"family": "inet",
            "name": "callers4", "timeout": 86400, "elem": [
            {"elem": {"val": {"concat": ["10.0.0.9", 8080]}, "expires": 86340,
                "counter": {"packets": 3, "bytes": 180}}},
            {"elem": {"val": {"concat": ["127.0.0.1", 8080]}, "expires": 86399,
                "counter": {"packets": 9, "bytes": 540}}}]}}]}"#;
        let service_port =
            ServicePort { service: "orders".parse().unwrap(), mode: Plaintext::Audit };
        let table = Table { doors: [(8080, service_port)].into(), ..table() };
        let want = PlaintextCaller {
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
