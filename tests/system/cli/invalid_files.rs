//! Tests invalid files and names given to the CLI, the API and a host's service directory. Each is
//! rejected with its position, what was found and what was expected, and none of it is applied.

use std::fs;
use std::path::Path;
use std::time::Duration;

use mesh_tests::cluster::{Mesh, path};
use mesh_tests::net::Net;
use mesh_tests::{Needs, eventually, has};
use serde_json::Value;

use crate::acquire_slot;
use crate::cli::invalid_file_cases;
use crate::cli::invalid_file_cases::Row;
use crate::cli::invalid_input::{apply_body, apply_by_api, version};

const POLICY: &str = "[service.orders]\nprotocol = \"http\"\n";

fn start_mesh(hosts: &[&str]) -> Option<Mesh> {
    if !has(&[Needs::Root]) || !has(&["ip", "nsenter", "curl"].map(Needs::Program)) {
        return None;
    }
    let mesh = Mesh::start(Net::new(hosts), &["ctl-1"]);
    mesh.apply("mesh.toml", POLICY);
    Some(mesh)
}

/// Returns the expected parts of `row` that are missing from `said`, an error about the file
/// `name`.
fn missing_from_error<'r>(row: &'r Row, name: &str, said: &str) -> Vec<&'r str> {
    let placed = said.contains(&format!("{name}:{}", row.place));
    let words = row.words.iter().copied().filter(|word| !said.contains(word));
    words.chain((!placed).then_some(row.place)).collect()
}

#[test]
fn invalid_policy_is_rejected_by_lint_apply_and_api() {
    let _turn = acquire_slot();
    let Some(mesh) = start_mesh(&["ctl-1"]) else { return };
    let before = version(&mesh);
    let file = mesh.folder("texts").join("row.toml");
    let mut rows = invalid_file_cases::toml("[service.orders]", "protocol", "http");
    rows.extend(invalid_file_cases::policy());
    let mut wrong = Vec::new();
    for row in &rows {
        fs::write(&file, &row.text).unwrap();
        for command in ["lint", "apply"] {
            let ran = mesh.cli(&[command, path(&file)]);
            // For `lint`, the problems are the normal output.
            let said = if command == "lint" { &ran.stdout } else { &ran.stderr };
            let unsaid = missing_from_error(row, path(&file), said);
            if ran.code != Some(1) || !unsaid.is_empty() {
                wrong.push(format!("{}, {command}: {unsaid:?} is not in {ran:?}", row.what));
            }
        }
        wrong.extend(api_mismatch(&mesh, row));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    several_errors_are_reported_together(&mesh, &file);
    references_resolve_across_files(&mesh, &file);
    windows_line_ends_are_fine(&mesh, &file);
    assert_eq!(version(&mesh), before + 2, "two applies were good");
    println!("measured: {} wrong policies, each by lint, apply and the API", rows.len());
}

/// Describes how the API's response to `row` differs from the expected one. Skips files that are
/// not UTF-8, which JSON cannot carry.
fn api_mismatch(mesh: &Mesh, row: &Row) -> Option<String> {
    let text = std::str::from_utf8(&row.text).ok()?;
    let (status, answer) = apply_by_api(mesh, &apply_body("row.toml", text));
    if row.text.len() > 1 << 20 {
        // The request itself is too large.
        return (status != "413").then(|| format!("{}, API: {status} {answer}", row.what));
    }
    let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
    let unsaid =
        missing_from_error(row, "row.toml", answer["message"].as_str().unwrap_or_default());
    let good = status == "400" && unsaid.is_empty();
    (!good).then(|| format!("{}, API: {unsaid:?} is not in {status} {answer}", row.what))
}

fn several_errors_are_reported_together(mesh: &Mesh, file: &Path) {
    fs::write(file, "[service.Orders]\nprotocol = \"http\"\n[[alow.cache]]\n").unwrap();
    let both = mesh.cli(&["apply", path(file)]);
    both.bad(1, "row.toml:1:10").bad(1, "row.toml:3:3").bad(1, "nothing was changed");
}

/// A file may refer to policy that is already applied. An unresolved reference is reported with the
/// path as given.
fn references_resolve_across_files(mesh: &Mesh, file: &Path) {
    let rule = "[[allow.orders]]\nname = \"r\"\nfrom = [\"web\"]\nhttp = [{ path = \"/\" }]\n";
    fs::write(file, rule.replace("orders", "nowhere")).unwrap();
    let place = format!("\n{}:1:1: allow.nowhere/r has HTTP matches, but ", path(file));
    mesh.cli(&["apply", path(file)]).bad(1, &place).bad(1, "nothing was changed");
    fs::write(file, rule).unwrap();
    mesh.cli(&["apply", path(file)]).good();
}

fn windows_line_ends_are_fine(mesh: &Mesh, file: &Path) {
    fs::write(file, "[service.cache]\r\n# \u{e9}\r\nprotocol = \"tcp\"\r\n").unwrap();
    mesh.cli(&["lint", path(file)]).good();
    // The file was about another service until now.
    mesh.cli(&["apply", path(file)]).bad(1, "use --force");
    mesh.cli(&["apply", path(file), "--force"]).good();
    let shown = mesh.cli(&["get", "service.cache"]).good().stdout;
    assert!(shown.contains("protocol = \"tcp\"") && !shown.contains('\r'), "{shown:?}");
}

/// Invalid names and the expected error for each.
const INVALID_NAMES: &[(&str, &str)] = &[
    ("Orders", "'O' at byte 0"),
    ("or_ders", "'_' at byte 2"),
    ("orders.db", "'.' at byte 6"),
    ("../orders", "'.' at byte 0"),
    ("or/ders", "'/' at byte 2"),
    ("or ders", "' ' at byte 2"),
    ("-orders", "'-' at byte 0"),
    ("orders-", "'-' at byte 6"),
    // Cyrillic and full-width letters, a zero-width joiner, and a character that case-folds to `k`.
    ("\u{43e}rders", "(U+043E) at byte 0"),
    ("\u{ff4f}rders", "(U+FF4F) at byte 0"),
    ("or\u{200d}ders", "(U+200D) at byte 2"),
    ("\u{212a}eys", "(U+212A) at byte 0"),
    ("\u{f6}rders", "(U+00F6) at byte 0"),
    ("", "has 0 bytes, expected 1 to 63"),
    ("aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "has 65 bytes"),
    ("orders\n", "'\\n' at byte 6"),
    ("or\0ders", "'\\0' at byte 2"),
];

/// Names reserved for the mesh's own components.
const RESERVED: &[&str] = &["meshd", "mesh-agent", "mesh", "admin", "localhost"];

/// Where names appear in files: the surrounding text, the position, and whether it is a service
/// name.
const NAME_POSITIONS: &[(&str, &str, bool)] = &[
    ("[service.NAME]\nprotocol = \"http\"\n", "1:10", true),
    ("[[allow.NAME]]\nfrom = [\"web\"]\n", "1:9", true),
    ("[[deny.orders]]\nfrom = [NAME]\n", "2:9", true),
    ("[[allow.orders]]\nname = NAME\nfrom = [\"web\"]\n", "2:8", false),
    (
        "[service.a]\nprotocol = \"http\"\n[service.a.subset.NAME]\nmeta = { v = \"1\" }\n",
        "3:19",
        false,
    ),
    ("[[service.a.route]]\nto = [{ service = NAME }]\n", "2:19", true),
    ("[instance.NAME]\nservice = \"web\"\nport = 1\n", "1:11", false),
    ("[instance.a]\nservice = NAME\nport = 1\n", "2:11", true),
    ("[instance.a]\nservice = \"web\"\nport = 1\nupstreams = [NAME]\n", "4:14", true),
];

#[test]
fn invalid_name_is_rejected_everywhere() {
    let _turn = acquire_slot();
    let Some(mut mesh) = start_mesh(&["ctl-1", "n1"]) else { return };
    mesh.add_agent("n1", "*", "");
    let before = (version(&mesh), mesh.json(&["get", "tokens"]));
    let folder = mesh.folder("names");
    let mut wrong = Vec::new();
    let reserved = RESERVED.iter().map(|name| (*name, "is reserved, expected another", true));
    let names: Vec<_> = INVALID_NAMES.iter().map(|(name, say)| (*name, *say, false)).collect();
    let names: Vec<_> = names.into_iter().chain(reserved).collect();
    for (name, say, reserved) in &names {
        let quoted = serde_json::to_string(name).unwrap();
        for (at, (text, _, _)) in NAME_POSITIONS.iter().enumerate() {
            fs::write(folder.join(format!("{at}.toml")), text.replace("NAME", &quoted)).unwrap();
        }
        let ran = mesh.cli(&["lint", path(&folder)]);
        assert_eq!(ran.code, Some(1), "{name:?}: {ran:?}");
        for (at, (text, place, service)) in NAME_POSITIONS.iter().enumerate() {
            let place = format!("{}/{at}.toml:{place}: ", folder.display());
            let said = ran.stdout.lines().any(|l| l.starts_with(&place) && l.contains(say));
            if said != (*service || !reserved) {
                wrong.push(format!("{name:?} in {text:?}: {place} {say}: {}", ran.stdout));
            }
        }
        wrong.extend(command_mismatches(&mesh, name, say, *reserved));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    assert_eq!((version(&mesh), mesh.json(&["get", "tokens"])), before, "something changed");
    println!("measured: {} names in {} places each", names.len(), NAME_POSITIONS.len() + 7);
}

/// Runs the commands that take a name, and describes each that does not reject `name` as expected.
fn command_mismatches(mesh: &Mesh, name: &str, say: &str, reserved: bool) -> Vec<String> {
    let agent = mesh.agent("n1");
    // A command line cannot contain NUL, and a leading hyphen starts an option.
    if name.contains('\0') || name.starts_with('-') {
        return Vec::new();
    }
    let services: [&[&str]; 3] = [
        &["get", "service", name],
        &["service", "show", name],
        &["why", name, "orders", "GET", "/"],
    ];
    let nodes: [&[&str]; 3] = [
        &["get", "node", name],
        &["token", "create", "--node", name, "--service", "web"],
        &["node", "policy", name, "--service", "web"],
    ];
    // These are valid spellings of a host name.
    let is_host_name = ["Orders", "or_ders", "orders.db"].contains(&name);
    let asked = services.iter().chain(nodes.iter().filter(|_| !reserved && !is_host_name));
    let mut ran: Vec<_> = asked.map(|args| (args.join(" "), mesh.cli(args))).collect();
    let add = ["service", "add", name, "--port", "1"];
    ran.push((add.join(" "), agent.local_cli(None, &add)));
    let expected = if reserved { "" } else { "expected" };
    let good = |text: &str| text.contains(say) && text.contains(expected);
    ran.retain(|(_, ran)| ran.code != Some(2) || !good(&ran.stderr));
    ran.into_iter().map(|(args, ran)| format!("mesh {args:?}: {say}: {ran:?}")).collect()
}

const WEB_2: &str = "[instance.web-2]\nservice = \"web\"\nport = 8082\n";

#[test]
fn invalid_host_file_keeps_last_good_version() {
    let _turn = acquire_slot();
    let Some(mut mesh) = start_mesh(&["ctl-1", "n1"]) else { return };
    mesh.add_agent("n1", "web", "[instance.web-1]\nservice = \"web\"\nport = 8081\n");
    let folder = mesh.agent("n1").dir.join("services.d");
    let (web, other) = (folder.join("web.toml"), folder.join("zz.toml"));
    fs::write(&web, WEB_2).unwrap();
    registered(&mesh, &[("web-1", 8081), ("web-2", 8082)]);
    let mut rows = invalid_file_cases::toml("[instance.web-2]", "service", "web");
    rows.extend(invalid_file_cases::host());
    let mut port = 8100;
    for row in &rows {
        fs::write(&web, &row.text).unwrap();
        let lint = mesh.cli(&["lint", path(&web)]);
        let good =
            lint.code == Some(1) && missing_from_error(row, path(&web), &lint.stdout).is_empty();
        assert!(good, "{}: {lint:?}", row.what);
        // Also write a valid file, to know when the invalid one has been read.
        port += 1;
        fs::write(&other, format!("[instance.web-3]\nservice = \"web\"\nport = {port}\n")).unwrap();
        let listed = eventually("the other file loads", Duration::from_secs(10), || {
            let ran = mesh.agent("n1").local_cli(None, &["service", "list"]).good();
            ran.stdout.contains(&format!(":{port}")).then_some(ran.stdout)
        });
        assert_eq!(missing_from_error(row, path(&web), &listed), [""; 0], "{}: {listed}", row.what);
        assert!(listed.contains("127.0.0.1:8082"), "{}: web-2 is gone: {listed}", row.what);
        let log = mesh.agent("n1").process.as_ref().unwrap().output();
        let place = format!("{}:{}", web.display(), row.place);
        assert!(log.contains(&place), "{}: {place} is not in the log", row.what);
    }
    registered(&mesh, &[("web-1", 8081), ("web-2", 8082), ("web-3", port)]);
    wait_for_status_problem(&mesh, &format!("{}:4:", web.display()));
    // Fix the file, using Windows line endings.
    fs::write(&web, WEB_2.replace("8082", "8083").replace('\n', "\r\n")).unwrap();
    registered(&mesh, &[("web-1", 8081), ("web-2", 8083), ("web-3", port)]);
    mesh.wait_synced();
    // Removing an invalid file removes the instances of its last good version.
    fs::write(&web, "[instance").unwrap();
    wait_for_status_problem(&mesh, &format!("{}:1:", web.display()));
    fs::remove_file(&web).unwrap();
    registered(&mesh, &[("web-1", 8081), ("web-3", port)]);
    mesh.wait_synced();
    println!("measured: {} wrong host files on a running agent", rows.len());
}

/// Waits until the servers have exactly these instances of n1, by name and port.
fn registered(mesh: &Mesh, want: &[(&str, u64)]) {
    eventually(&format!("{want:?} is registered"), Duration::from_secs(10), || {
        let node = mesh.json(&["node", "show", "n1"]);
        let all = node["instances"].as_array()?.iter().map(|instance| &instance["spec"]);
        let found: Vec<_> =
            all.map(|spec| Some((spec["id"].as_str()?, spec["port"].as_u64()?))).collect();
        (found == want.iter().map(|one| Some(*one)).collect::<Vec<_>>()).then_some(())
    });
}

/// Waits until `mesh status` exits with 1 and mentions n1 and `place`.
fn wait_for_status_problem(mesh: &Mesh, place: &str) {
    eventually(&format!("the status reports {place}"), Duration::from_secs(15), || {
        let ran = mesh.cli(&["status"]);
        let told = ran.stdout.lines().any(|line| line.contains("n1: ") && line.contains(place));
        (ran.code == Some(1) && told).then_some(())
    });
}
