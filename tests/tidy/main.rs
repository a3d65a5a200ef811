//! Checks of the source tree for rules that Cargo cannot enforce.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

mod dependencies;
mod docs;
mod layers;
mod ratchets;
mod released_forms;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The maximum number of lines of code in `mesh-sys`, the only crate that may use `unsafe`.
const LINES_MAX: usize = 717;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap().to_owned()
}

/// Returns every file under `dir` with this extension, except build output and vendored code.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders = vec![dir.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if path.is_dir() {
                let skipped = ["target", ".git", "node_modules", "venv", "corpus"];
                if !skipped.contains(&name.as_str()) {
                    folders.push(path);
                }
            } else if name.ends_with(&format!(".{extension}")) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root()).unwrap().to_string_lossy().into_owned()
}

/// Returns the directories of the workspace's crates.
fn members() -> Vec<String> {
    let workspace = &manifest_of(".")["workspace"];
    let members = workspace["members"].as_array().unwrap();
    let expand = |member: &str| match member.strip_suffix("/*") {
        Some(parent) => {
            let entries = fs::read_dir(root().join(parent)).unwrap();
            entries.map(|entry| relative(&entry.unwrap().path())).collect()
        }
        None => vec![member.to_owned()],
    };
    members.iter().flat_map(|member| expand(member.as_str().unwrap())).collect()
}

/// The source directories of all crates that are not test packages.
fn product_sources() -> Vec<String> {
    let products = members().into_iter().filter(|member| !member.starts_with("tests"));
    products.map(|member| format!("{member}/src")).collect()
}

fn manifest_of(member: &str) -> toml::Table {
    fs::read_to_string(root().join(member).join("Cargo.toml")).unwrap().parse().unwrap()
}

/// Returns the source files in the directory `directory` with their contents, excluding tests.
fn sources(directory: &str) -> Vec<(String, String)> {
    let dir = root().join(directory);
    assert!(dir.is_dir(), "a rule names {directory}, which is not a directory");
    files(&dir, "rs")
        .into_iter()
        .map(|path| (relative(&path), fs::read_to_string(path).unwrap()))
        .filter(|(name, _)| !name.contains("/tests/") && !name.ends_with("/tests.rs"))
        .collect()
}

/// The lines of `text` without comments and `#[cfg(test)]` items. Relies on rustfmt's indentation.
fn code_lines(text: &str) -> impl Iterator<Item = &str> {
    let mut lines = text.lines().filter(|line| !line.trim_start().starts_with("//"));
    std::iter::from_fn(move || {
        loop {
            let line = lines.next()?;
            let Some(indent) = line.strip_suffix("#[cfg(test)]") else { return Some(line) };
            let mut in_block = false;
            for line in lines.by_ref().filter_map(|line| line.strip_prefix(indent)) {
                if line.starts_with(' ') || (in_block && !line.starts_with('}')) {
                    continue;
                }
                if line.ends_with([';', ',', '}']) {
                    break;
                }
                in_block = line.ends_with('{');
            }
        }
    })
}

#[test]
fn code_lines_skips_only_test_items() {
    let text = [
        "#[cfg(test)]\nmod tests;\none",
        "    #[cfg(test)]\n    field: u8,\ntwo",
        "#[cfg(test)]\n#[inline]\nfn helper(\n    a: u8,\n) {\n    call();\n}\nthree",
        "#[cfg(test)]\nmod more {\n    const A: &str = r#\"\n\"#;\n    fn f() {}\n}\n// comment\nfour",
    ];
    assert_eq!(code_lines(&text.join("\n")).collect::<Vec<_>>(), ["one", "two", "three", "four"]);
}

#[test]
#[should_panic(expected = "not a directory")]
fn a_rule_about_a_missing_directory_fails() {
    only_in("crates/missing/src", "anything", &[]);
}

/// Like [`only_in`], for the sources of all product crates.
fn only_in_product(word: &str, allowed: &[&str]) {
    for directory in product_sources() {
        only_in(&directory, word, allowed);
    }
}

/// Asserts that, in the code under the directory `directory`, `word` appears only in the `allowed`
/// files.
fn only_in(directory: &str, word: &str, allowed: &[&str]) {
    let offenders: Vec<_> = sources(directory)
        .into_iter()
        .filter(|(name, _)| !allowed.iter().any(|prefix| name.starts_with(prefix)))
        .filter(|(_, text)| code_lines(text).any(|line| line.contains(word)))
        .map(|(name, _)| name)
        .collect();
    assert!(
        offenders.is_empty(),
        "{word:?} is allowed only in {allowed:?}, found in {offenders:?}"
    );
}

#[test]
fn the_core_is_pure() {
    for word in ["HashMap", "HashSet", "SystemTime", "Instant", "std::env", "std::fs", "async fn"] {
        only_in("crates/mesh-core/src", word, &[]);
    }
    let manifest = fs::read_to_string(root().join("crates/mesh-core/Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    let found: BTreeSet<_> = manifest["dependencies"].as_table().unwrap().keys().cloned().collect();
    let allowed = [
        "serde",
        "serde_json",
        "base64",
        "thiserror",
        "ipnet",
        "schemars",
        "toml",
        "toml_edit",
        "toml_parser",
        "regex",
        "regex-syntax",
        "strsim",
        "imbl",
        "sha2",
        "smol_str",
        "percent-encoding",
    ];
    let extra: Vec<_> = found.iter().filter(|name| !allowed.contains(&name.as_str())).collect();
    assert!(extra.is_empty(), "mesh-core may not depend on {extra:?}");
}

#[test]
fn libraries_are_confined_to_their_modules() {
    // Match `openraft::`, because the bare name also appears in the default log filter.
    only_in_product("openraft::", &["crates/mesh-raft/src/"]);
    let (acme, auth) = ("agent/src/gateway/", "crates/mesh-auth/src/");
    let challenge = "crates/mesh-proxy/src/state/config_store/tls_alpn.rs";
    only_in_product("rcgen", &["meshd/src/ca/", "crates/mesh-net/src/testing.rs", acme, challenge]);
    only_in_product("reqwest", &["crates/mesh-net/src/", acme, auth]);
    only_in_product("instant_acme", &[acme]);
    only_in_product("use ring::", &["crates/mesh-link/src/tls/cipher.rs"]);
    only_in_product("jsonwebtoken", &[auth]);
    only_in_product("sled::", &["meshd/src/flows/store.rs"]);
    let daemons =
        ["meshd/src/args.rs", "meshd/src/main.rs", "agent/src/args.rs", "agent/src/main.rs"];
    only_in_product("clap::", &[&daemons[..], &["cli/src/"]].concat());
}

/// Cargo rejects cycles only. This also rejects dependencies that point up a layer or sideways.
#[test]
fn crates_depend_only_on_lower_layers() {
    let layers: [&[&str]; 6] = [
        &["mesh-core", "mesh-sys"],
        &["mesh-http", "mesh-net", "mesh-traffic"],
        &["mesh-auth", "mesh-link", "mesh-telemetry", "mesh-raft"],
        &["mesh-proxy"],
        &["mesh-agent", "meshd"],
        &["mesh-cli"],
    ];
    let layer = |name: &str| {
        let found = layers.iter().position(|layer| layer.contains(&name));
        found.unwrap_or_else(|| panic!("{name} is in no layer"))
    };
    for member in members().iter().filter(|member| !member.starts_with("tests")) {
        let manifest = manifest_of(member);
        let name = manifest["package"]["name"].as_str().unwrap();
        let dependencies = manifest["dependencies"].as_table().unwrap().keys();
        for dependency in dependencies.filter(|dependency| dependency.starts_with("mesh")) {
            assert!(layer(dependency) < layer(name), "{name} may not depend on {dependency}");
        }
    }
}

/// The state machine shares a crate with the types that the proxy needs, so Cargo cannot check this.
#[test]
fn the_proxy_does_not_use_the_state_machine() {
    for module in ["mesh_core::state", "mesh_core::command", "mesh_core::compile"] {
        only_in("crates/mesh-proxy/src", module, &[]);
    }
}

#[test]
fn traffic_decisions_are_pure() {
    for word in ["tokio", "Instant::now", "SystemTime", "rand::"] {
        only_in("crates/mesh-traffic/src", word, &[]);
    }
}

#[test]
fn a_server_connects_only_to_servers() {
    let peers = ["crates/mesh-raft/src/peers.rs"];
    // These use the API client. A joining server calls an existing one, `mesh token rescue` calls
    // the local one, and a server that cannot reach a leader asks the others whether they know one.
    let api_clients = [
        "meshd/src/bootstrap/join.rs",
        "meshd/src/bootstrap/rescue.rs",
        "meshd/src/liveness/leader_reachability.rs",
        // The servers of peers.
        "meshd/src/peering/remote.rs",
    ];
    for directory in ["meshd/src", "crates/mesh-raft/src"] {
        only_in(directory, "TcpStream::connect", &peers);
        only_in(directory, "hyper::client", &peers);
        only_in(directory, "mesh_net::client", &api_clients);
        // The exception: the providers that an admin has set for host groups and auth methods.
        // `secrets.rs` only parses password files.
        let providers = [
            "meshd/src/api/auth_methods.rs",
            "meshd/src/api/group_join.rs",
            "meshd/src/api/secrets.rs",
            "meshd/src/api/sign_in.rs",
            "meshd/src/api/state.rs",
            "meshd/src/auth/providers.rs",
            "meshd/src/config/options.rs",
            "meshd/src/run.rs",
        ];
        only_in(directory, "mesh_auth", &providers);
        for word in ["TcpSocket", "hyper_util::client", "std::net::TcpStream"] {
            only_in(directory, word, &[]);
        }
    }
}

/// A listening socket that is created elsewhere closes with its process, so connections are refused
/// during a restart.
#[test]
fn sockets_are_made_in_one_place() {
    // Exempt: the admin socket, which is bound on behalf of `Listeners`, and the ports of a
    // server, whose clients fail over to another server, and a test of the kernel.
    let others = [
        "meshd/src/bind.rs",
        "agent/src/admin/socket.rs",
        "crates/mesh-proxy/src/attest/closed.rs",
    ];
    for word in ["TcpListener::bind(", "UnixListener::bind(", "StdListener::bind("] {
        for directory in ["agent/src", "crates/mesh-proxy/src", "meshd/src"] {
            only_in(directory, word, &others);
        }
    }
}

#[test]
fn unsafe_code_is_forbidden() {
    let marks = [
        concat!("unsafe", " {"),
        concat!("unsafe", " fn"),
        concat!("unsafe", " impl"),
        concat!("unsafe", " extern"),
        concat!("allow(unsafe", "_code"),
        concat!("expect(unsafe", "_code"),
    ];
    let directories =
        ["crates", "meshd", "agent", "cli", "tests/harness", "tests/system", "tests/tidy"];
    // Taking ownership of a file descriptor by number, io_uring, and a few libc calls.
    let allowed = [
        "crates/mesh-sys/src/inherited.rs",
        "crates/mesh-sys/src/process.rs",
        "crates/mesh-sys/src/send_ring.rs",
        "crates/mesh-sys/src/tcp_info.rs",
        "crates/mesh-sys/src/unix_peer.rs",
    ];
    let found: Vec<_> = directories
        .iter()
        .flat_map(|directory| files(&root().join(directory), "rs"))
        .map(|path| (relative(&path), fs::read_to_string(&path).unwrap()))
        .filter(|(name, _)| !allowed.contains(&name.as_str()))
        .filter(|(_, text)| marks.iter().any(|mark| text.contains(mark)))
        .map(|(name, _)| name)
        .collect();
    assert!(found.is_empty(), "unsafe code in {found:?}");
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    assert!(manifest.contains("unsafe_code = \"forbid\""));
    for member in members() {
        let lints = &manifest_of(&member)["lints"];
        let inherits = lints.get("workspace").and_then(toml::Value::as_bool) == Some(true);
        assert!(inherits || member == "crates/mesh-sys", "{member} has lints of its own");
    }
}

#[test]
fn mesh_sys_stays_small() {
    let directories = sources("crates/mesh-sys/src");
    let lines: usize = directories.iter().map(|(_, text)| code_lines(text).count()).sum();
    assert!((1..=LINES_MAX).contains(&lines), "mesh-sys has {lines} lines, at most {LINES_MAX}");
}

#[test]
fn spawned_tasks_have_owners() {
    // A peer's tasks are owned by handles that abort them on drop.
    let peers = ["crates/mesh-raft/src/peers.rs"];
    for call in ["tokio::spawn(", "task::spawn(", "current().spawn("] {
        only_in_product(call, &peers);
    }
    // These own the runtime that they spawn on, and its tasks end with it. A Raft peer aborts its
    // own.
    only_in_product(
        "runtime.spawn(",
        &["crates/mesh-proxy/src/", "cli/src/commands/dev/", "crates/mesh-raft/src/peers.rs"],
    );
}

#[test]
fn poisoned_locks_are_handled_in_one_place() {
    only_in_product("PoisonError", &["crates/mesh-sys/src/sync.rs"]);
}

#[test]
fn no_stubs_or_leftovers() {
    for path in files(&root(), "rs") {
        let (name, text) = (relative(&path), fs::read_to_string(&path).unwrap());
        // A benchmark is not a disabled test.
        let is_benchmark = name.ends_with("/tests/measure.rs");
        let marks = [concat!("FIX", "ME"), concat!("unimplemented", "!("), concat!("#[", "ignore")];
        let found = marks.iter().find(|mark| text.contains(**mark));
        assert!(found.is_none() || is_benchmark, "{name} contains {found:?}");
    }
}
