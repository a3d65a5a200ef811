//! Generates the host file and drop-in for an adopted unit, and recognizes generated files by their
//! header and checksum. Does no I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use mesh_core::hash::sha256;
use mesh_core::name::{InstanceId, ServiceName};

/// A systemd unit that is being adopted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AdoptedUnit {
    /// Its name, such as `nginx.service`.
    pub(super) unit: String,
    /// The value of `unit` in the host file: the unit's name or its full cgroup path.
    pub(super) key: String,
    /// The path of the `mesh_path` executable.
    pub(super) mesh_path: String,
    /// The unit's own `ExecStop` commands.
    pub(super) exec_stop: Vec<String>,
    /// Whether the unit's stop timeout is too short for a drain.
    pub(super) short_stop_timeout: bool,
    /// Whether systemd listens for the unit, and starts it for a call. A check or a drain would
    /// keep that call away, or start the unit itself.
    pub(super) is_socket_activated: bool,
}

/// The time that in-flight requests get to finish. `STOP_S` is the timeout for the drain command.
const DRAIN_S: u64 = 30;
const STOP_S: u64 = DRAIN_S + 5;

/// The reason of the drain that the drop-in starts, also after a crash.
pub(crate) const STOP_REASON: &str = "its unit stops";

/// Generates the host file for an instance of `service` that listens on `port` at the addresses
/// `bound`, with `further_keys`.
pub(super) fn host_file(
    adopted: &AdoptedUnit, id: &InstanceId, service: &ServiceName,
    (port, further_keys, bound): (u16, &str, &BTreeSet<IpAddr>), meta: &[(String, String)],
) -> String {
    let pairs = meta.iter().map(|(name, value)| (name.clone(), value.as_str().into()));
    let meta = match meta {
        [] => String::new(),
        _ => format!("meta = {}\n", toml::Value::Table(pairs.collect())),
    };
    let key = toml::Value::from(adopted.key.as_str());
    // Without an `address`, the check would go to 127.0.0.1.
    let is_on_loopback = |ip: &IpAddr| ip.is_unspecified() || *ip == Ipv4Addr::LOCALHOST;
    let checked = bound.first().filter(|_| bound.len() > 1 && !bound.iter().any(is_on_loopback));
    let checked = checked.map(|ip| format!("address = \"{ip}\"\n")).unwrap_or_default();
    let body = format!(
        "[instance.{id}]\nservice = \"{service}\"\nport = {port}\n{further_keys}unit = {key}\n{meta}"
    );
    let checks = format!(
        "\n# It is out of service as soon as the unit stops ...\n[[instance.{id}.check]]\nunit = true\n\n\
         # ... and in service once it takes connections.\n[[instance.{id}.check]]\ntcp = true\n\
         {checked}"
    );
    let checks = if adopted.is_socket_activated { "" } else { &checks };
    with_header_and_checksum(&adopted.unit, &(body + checks))
}

/// Returns the line `transparent`, unless the application listens only on loopback. The key would
/// then refuse all callers on other hosts.
pub(crate) fn transparent_line(bound: &BTreeSet<IpAddr>) -> &'static str {
    let is_local = !bound.is_empty() && bound.iter().all(IpAddr::is_loopback);
    if is_local { "" } else { "transparent = true\n" }
}

/// Returns the line `address` for an application that listens on the addresses `bound`. It needs
/// one only if that is a single address of the host.
pub(crate) fn address_line(bound: &BTreeSet<IpAddr>) -> String {
    match Vec::from_iter(bound)[..] {
        [ip] if !ip.is_loopback() && !ip.is_unspecified() => format!("address = \"{ip}\"\n"),
        _ => String::new(),
    }
}

/// Generates the drop-in that makes systemd drain `instances` before the unit stops.
///
/// The unit's own `ExecStop` commands are cleared and added again, so that they run after the
/// drain.
pub(super) fn drop_in(adopted: &AdoptedUnit, instances: &[InstanceId]) -> String {
    let mesh = &adopted.mesh_path;
    let mut lines = vec![
        "[Unit]".to_owned(),
        "Wants=mesh-ready.target".to_owned(),
        "After=mesh-agent.service mesh-ready.target".to_owned(),
        String::new(),
    ];
    if adopted.is_socket_activated {
        return with_header_and_checksum(&adopted.unit, &lines.join("\n"));
    }
    lines.push("[Service]".to_owned());
    // `+` runs the command as root, for access to the agent's socket. `-` keeps a failure from
    // blocking the unit's start or stop.
    lines.extend(instances.iter().map(|id| format!("ExecStartPost=-+{mesh} service undrain {id}")));
    lines.push("ExecStop=".to_owned());
    lines.extend(instances.iter().map(|id| {
        format!("ExecStop=-+{mesh} service drain {id} --reason \"{STOP_REASON}\" --unless-last --wait --for {DRAIN_S}s")
    }));
    if adopted.short_stop_timeout {
        lines.push(format!("TimeoutStopSec={STOP_S}s"));
    }
    lines.extend(adopted.exec_stop.iter().map(|stop| format!("ExecStop={stop}")));
    with_header_and_checksum(&adopted.unit, &(lines.join("\n") + "\n"))
}

/// Removes the file at `path` from the output of `systemctl cat`.
pub(super) fn without_file(files: &str, path: &Path) -> String {
    let (own, mut is_own) = (format!("# {}", path.display()), false);
    let mut is_others = |line: &&str| {
        if line.starts_with("# /") {
            is_own = *line == own;
        }
        !is_own
    };
    files.lines().filter(|line| is_others(line)).map(|line| format!("{line}\n")).collect()
}

/// Extracts a unit's `ExecStop` commands from the output of `systemctl cat` (systemd.service(5)).
pub(super) fn stop_commands(files: &str) -> Vec<String> {
    let mut exec_stop = Vec::new();
    for (key, value) in service_settings(files) {
        match (key.as_str(), value.as_str()) {
            ("ExecStop", "") => exec_stop.clear(),
            ("ExecStop", _) => exec_stop.push(value),
            _ => {}
        }
    }
    exec_stop
}

/// Returns whether the unit's stop timeout is shorter than a drain takes. `default_timeout` is systemd's
/// default timeout.
pub(super) fn has_short_stop_timeout(files: &str, default_timeout: &str) -> bool {
    let is_stop_timeout =
        |(key, _): &(String, String)| key == "TimeoutStopSec" || key == "TimeoutSec";
    let last = service_settings(files).into_iter().rfind(is_stop_timeout).map(|(_, value)| value);
    parse_seconds(last.as_deref().unwrap_or(default_timeout))
        .is_some_and(|seconds| seconds < STOP_S as f64)
}

/// Parses a systemd.time(7) span such as `5` or `1min 30s`. Returns `None` if it is unlimited or
/// invalid.
fn parse_seconds(text: &str) -> Option<f64> {
    let mut sum = 0.0;
    for word in text.split_whitespace() {
        let unit = word.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(word.len());
        let (number, unit) = word.split_at(unit);
        sum += number.parse::<f64>().ok()?
            * match unit {
                "" | "s" | "sec" | "second" | "seconds" => 1.0,
                "ms" | "msec" => 0.001,
                "m" | "min" | "minute" | "minutes" => 60.0,
                "h" | "hr" | "hour" | "hours" => 3600.0,
                _ => return None,
            };
    }
    (sum > 0.0).then_some(sum)
}

/// Returns the settings in a unit's `[Service]` sections, in order.
fn service_settings(files: &str) -> Vec<(String, String)> {
    let mut settings = Vec::new();
    let mut is_service = false;
    for line in join_continuations(files).lines().map(str::trim) {
        if line.starts_with('[') {
            is_service = line == "[Service]";
        } else if is_service && let Some((key, value)) = line.split_once('=') {
            settings.push((key.trim_end().to_owned(), value.trim_start().to_owned()));
        }
    }
    settings
}

/// Joins lines that end with a backslash to the next line, skipping comments.
fn join_continuations(text: &str) -> String {
    let (mut out, mut continued) = (String::with_capacity(text.len()), false);
    for line in text.lines() {
        if line.trim_start().starts_with(['#', ';']) {
            continue;
        }
        match line.strip_suffix('\\') {
            Some(part) => {
                out.push_str(part);
                out.push(' ');
                continued = true;
            }
            None => {
                out.push_str(line);
                out.push('\n');
                continued = false;
            }
        }
    }
    if continued {
        out.push('\n');
    }
    out
}

/// Prefixes `body` with a header line and a checksum line that detects later edits.
fn with_header_and_checksum(unit: &str, body: &str) -> String {
    format!("{}\n{}\n{body}", header(unit), checksum_line(body))
}

/// Returns the first line of a file generated for `unit`.
pub(super) fn header(unit: &str) -> String {
    format!("# Written by `mesh service adopt {unit}`; with --undo it takes this file away.")
}

fn checksum_line(body: &str) -> String {
    let hash: String = sha256(body.as_bytes()).iter().map(|byte| format!("{byte:02x}")).collect();
    format!("# {hash}")
}

/// The origin of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileOrigin {
    /// Generated for the unit and unmodified.
    Generated,
    /// Generated for the unit and edited since.
    Modified,
    /// Not generated for the unit.
    Foreign,
}

/// Determines a file's origin from its contents.
pub(super) fn file_origin(text: &str, unit: &str) -> FileOrigin {
    let mut parts = text.splitn(3, '\n');
    if parts.next() != Some(header(unit).as_str()) {
        return FileOrigin::Foreign;
    }
    let (found, body) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
    if found == checksum_line(body) { FileOrigin::Generated } else { FileOrigin::Modified }
}

/// Derives a service or instance name from a unit name: `postgresql@15-main.service` becomes
/// `postgresql-15-main`.
pub(crate) fn name_of(unit: &str) -> String {
    let stem = unit.strip_suffix(".service").unwrap_or(unit).to_lowercase();
    let plain = |c: char| if c.is_ascii_lowercase() || c.is_ascii_digit() { c } else { '-' };
    let name: String = stem.chars().map(plain).take(NAME_CHARS).collect();
    name.trim_matches('-').to_owned()
}

/// The maximum length of a name.
const NAME_CHARS: usize = 63;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn short_stop_timeout_is_extended_for_the_drain() {
        let of = |line: &str| format!("# /lib/systemd/system/a.service\n[Service]\n{line}\n");
        for (line, want) in [
            ("TimeoutStopSec=5", true),
            ("TimeoutStopSec = 500ms", true),
            ("TimeoutSec=1min 30s", false),
            ("TimeoutStopSec=5\nTimeoutStopSec=40s", false),
            ("TimeoutStopSec=infinity", false),
            ("TimeoutStopSec=0", false),
            ("TimeoutStartSec=5", false),
            ("", false),
        ] {
            assert_eq!(has_short_stop_timeout(&of(line), "1min 30s\n"), want, "{line}");
        }
        assert!(has_short_stop_timeout(&of(""), "10s\n"), "the host's default timeout is short");
        assert!(!has_short_stop_timeout(&of("TimeoutStopSec=90"), "10s\n"));
        let hasty = AdoptedUnit { short_stop_timeout: true, ..nginx(&[]) };
        let text = drop_in(&hasty, &["nginx".parse().unwrap()]);
        assert!(text.ends_with("--wait --for 30s\nTimeoutStopSec=35s\n"), "{text}");
    }

    fn nginx(exec_stop: &[&str]) -> AdoptedUnit {
        AdoptedUnit {
            unit: "nginx.service".to_owned(),
            key: "nginx.service".to_owned(),
            mesh_path: "/usr/bin/mesh".to_owned(),
            exec_stop: exec_stop.iter().map(|stop| (*stop).to_owned()).collect(),
            short_stop_timeout: false,
            is_socket_activated: false,
        }
    }

    #[test]
    fn the_drop_in_drains_before_the_units_own_commands() {
        let own = "-/sbin/start-stop-daemon --quiet --stop --retry QUIT/5 --pidfile /run/nginx.pid";
        let text = drop_in(&nginx(&[own]), &["nginx".parse().unwrap()]);
        let want = "\
[Unit]
Wants=mesh-ready.target
After=mesh-agent.service mesh-ready.target

[Service]
ExecStartPost=-+/usr/bin/mesh service undrain nginx
ExecStop=
ExecStop=-+/usr/bin/mesh service drain nginx --reason \"its unit stops\" --unless-last --wait --for 30s
ExecStop=-/sbin/start-stop-daemon --quiet --stop --retry QUIT/5 --pidfile /run/nginx.pid
";
        assert_eq!(text.splitn(3, '\n').last(), Some(want));
    }

    #[test]
    fn generated_host_file_is_valid() {
        let (id, service) = ("nginx".parse().unwrap(), "web".parse().unwrap());
        let text = host_file(&nginx(&[]), &id, &service, (80, "", &BTreeSet::new()), &[]);
        let instances = mesh_core::hostfile::parse("nginx.toml", &text).unwrap();
        assert_eq!((instances[0].port, instances[0].checks.len()), (80, 2));
        assert_eq!(instances[0].unit.as_deref(), Some("nginx.service"));
    }

    #[test]
    fn only_a_unit_that_listens_on_loopback_alone_is_not_transparent() {
        let line = |bound: &[&str]| {
            transparent_line(&bound.iter().map(|ip| ip.parse().unwrap()).collect())
        };
        assert_eq!(line(&["127.0.0.1", "::1"]), "");
        assert_eq!([line(&[]), line(&["127.0.0.1", "10.0.0.1"])], ["transparent = true\n"; 2]);
    }

    #[test]
    fn generated_files_are_recognized() {
        let text = drop_in(&nginx(&[]), &["nginx".parse().unwrap()]);
        assert_eq!(file_origin(&text, "nginx.service"), FileOrigin::Generated);
        assert_eq!(file_origin(&text, "web.service"), FileOrigin::Foreign);
        assert_eq!(file_origin(&text.replace("30s", "5m"), "nginx.service"), FileOrigin::Modified);
        assert_eq!(file_origin("", "nginx.service"), FileOrigin::Foreign);
        assert_eq!(file_origin(&header("nginx.service"), "nginx.service"), FileOrigin::Modified);
    }

    #[test]
    fn stop_commands_are_parsed_like_systemd() {
        let cases: &[(&str, &[&str])] = &[
            ("", &[]),
            ("[Service]\nExecStop=/a b\nExecStopPost=/c\nExecStop = /d\n", &["/a b", "/d"]),
            ("[Service]\nExecStop=/a\n# /etc/x.conf\n[Service]\nExecStop=\nExecStop=/b\n", &["/b"]),
            ("[Service]\nExecStop=/a \\\n# not this\n  --b\nType=simple\n", &["/a    --b"]),
            ("[Unit]\nExecStop=/a\n", &[]),
        ];
        for (text, want) in cases {
            assert_eq!(stop_commands(text), *want, "{text:?}");
        }
    }

    #[test]
    fn unit_adopted_twice_drains_once() {
        let cat = "# /lib/nginx.service\n[Service]\nExecStop=/a\n";
        let id = ["nginx".parse().unwrap()];
        let text = drop_in(&nginx(&["/a"]), &id);
        let again =
            format!("{cat}\n# /etc/override.conf\n[Service]\n\n# /etc/zz-mesh.conf\n{text}");
        assert_ne!(stop_commands(&again), ["/a"], "systemd would drain first");
        assert_eq!(stop_commands(&without_file(&again, Path::new("/etc/zz-mesh.conf"))), ["/a"]);
    }

    #[test]
    fn names_are_derived_from_units() {
        let cases = [
            ("nginx.service", "nginx"),
            ("postgresql@15-main.service", "postgresql-15-main"),
            ("My_App.service", "my-app"),
            ("-.service", ""),
        ];
        for (unit, want) in cases {
            assert_eq!(name_of(unit), want, "{unit}");
        }
    }

    #[test]
    fn metadata_reaches_the_instance_as_text() {
        let meta = [("version".to_owned(), "2\"\\".to_owned())];
        let (id, service) = ("nginx".parse().unwrap(), "web".parse().unwrap());
        let text = host_file(&nginx(&[]), &id, &service, (80, "", &BTreeSet::new()), &meta);
        let files = mesh_core::hostfile::parse("nginx.toml", &text).unwrap();
        assert_eq!(files[0].meta, meta.into());
        assert_eq!(file_origin(&text, "nginx.service"), FileOrigin::Generated);
    }
}
