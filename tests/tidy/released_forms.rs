//! Confines what exists only because it was released: short twins of functions, and facts in text.

use std::fs;

use crate::{code_lines, only_in, only_in_product, product_sources, root, sources};

fn product_files() -> impl Iterator<Item = (String, String)> {
    product_sources().into_iter().flat_map(|directory| sources(&directory))
}

/// Returns the names of the functions that `text` defines.
fn functions(text: &str) -> Vec<&str> {
    let after_keyword = code_lines(text).filter_map(|line| Some(line.split_once("fn ")?.1));
    after_keyword.filter_map(|rest| rest.split(['(', '<']).next()).collect()
}

/// The short twin ignores settings, and its name is the one that a newcomer would pick.
#[test]
fn short_twins_are_disallowed() {
    let bans = fs::read_to_string(root().join("clippy.toml")).unwrap();
    let mut twins = 0;
    for (file, text) in product_files() {
        let defined = functions(&text);
        for long in &defined {
            let short = long.strip_suffix("_with_options").or(long.strip_suffix("_extended"));
            // `send_extended` only returns more than `send`.
            if let Some(short) = short.filter(|name| defined.contains(name) && *name != "send") {
                let bans_it = |line: &str| {
                    line.contains(&format!("::{short}\","))
                        && line.contains(&format!("call {long}\""))
                };
                assert!(bans.lines().any(bans_it), "{file}: add {short} to clippy.toml");
                twins += 1;
            }
        }
    }
    assert!(twins > 10, "found only {twins} twins");
}

/// Returns whether `line` searches a text for a phrase of several words.
fn searches_for_phrase(line: &str) -> bool {
    let searches =
        [".contains(", ".starts_with(", ".ends_with(", ".strip_prefix(", ".split_once(", "== "];
    searches.iter().flat_map(|search| line.split(search).skip(1)).any(|argument| {
        let literal = argument.trim_start_matches("&format!(").strip_prefix('"');
        let words = literal.and_then(|rest| rest.split('"').next()).unwrap_or_default().split(' ');
        words.filter(|word| word.starts_with(|first: char| first.is_ascii_alphabetic())).count() > 1
    })
}

#[test]
fn no_code_branches_on_the_text_of_a_message() {
    // Released wire formats. Decision 0023 lists them.
    let ours = [
        "agent/src/admin/socket.rs",
        "crates/mesh-core/src/api/wording.rs",
        "crates/mesh-core/src/diagnosis/warning.rs",
        "crates/mesh-net/src/tls/error.rs",
    ];
    // These read what other programs and libraries say only as text.
    let foreign = [
        "agent/src/containers/proc_net.rs",
        "agent/src/host_addresses.rs",
        "cli/src/args/help.rs",
        "cli/src/commands/doctor/collect.rs",
        "cli/src/commands/import/inventory.rs",
        "cli/src/commands/net/standby.rs",
        "cli/src/commands/net/watch.rs",
        "cli/src/interception/nft.rs",
        "crates/mesh-core/src/intercept/forwarding.rs",
        "crates/mesh-core/src/intercept/host_firewall.rs",
        "crates/mesh-core/src/intercept/host_firewall/rule.rs",
        "crates/mesh-core/src/intercept/stale_entries.rs",
        "crates/mesh-core/src/tomltext/syntax.rs",
        "crates/mesh-core/src/wording.rs",
    ];
    let found = product_files().filter(|(_, text)| code_lines(text).any(searches_for_phrase));
    let mut found: Vec<_> = found.map(|(file, _)| file).collect();
    let mut expected = [&ours[..], &foreign].concat();
    found.sort();
    expected.sort_unstable();
    assert_eq!(found, expected, "put the fact into a field instead");
}

#[test]
fn hidden_encodings_are_decoded_in_one_place() {
    let core = |file: &str| format!("crates/mesh-core/src/{file}");
    only_in_product("\"mesh-peer-", &[&core("pseudo_service.rs")]);
    only_in_product("\"mesh-egress-hosts", &[&core("name.rs")]);
    only_in_product("PASSED_METHOD", &[&core("policy/egress")]);
}

/// Decision 0023 explains the model that all other code of the agent and the proxy sees.
#[test]
fn agent_and_proxy_name_companions_only_in_their_converters() {
    let of_policy = ["Proxy", "Service", "Route", "Rule", "Site", "Issuer", "Acme", "Egress"];
    let others = ["Rollout", "Instance", "Check", "Gateway"];
    let types = of_policy.iter().chain(&others).map(|name| format!("{name}Options"));
    let bundles =
        ["OptionsByRoute", "ActiveConfig", "load_active", "ExtendedConfig", "_with_options"];
    let converters = [
        "crates/mesh-proxy/src/state/model",
        "agent/src/config/model.rs",
        "agent/src/gateway/model.rs",
        "agent/src/registry/model.rs",
    ];
    // These receive or store configuration in its released forms, before it is converted.
    let inputs = [
        "crates/mesh-proxy/src/state/config_store.rs",
        "crates/mesh-proxy/src/state/config_store/options.rs",
        "agent/src/control/cache.rs",
        "agent/src/config.rs",
        "agent/src/args.rs",
        "agent/src/main.rs",
    ];
    // These write the service files of registrations through Consul's API.
    let writers = [
        "agent/src/consul/definition.rs",
        "agent/src/consul/registration.rs",
        "agent/src/registry/registered.rs",
    ];
    let allowed = [&converters[..], &inputs, &writers].concat();
    for word in types.chain(bundles.map(str::to_owned)) {
        // Each has a released function that only calls the converter.
        let adapter = match word.as_str() {
            "ActiveConfig" => Some("crates/mesh-proxy/src/listener/virtual_ip.rs"),
            "ExtendedConfig" => Some("agent/src/run.rs"),
            _ => None,
        };
        let allowed = Vec::from_iter(allowed.iter().copied().chain(adapter));
        for directory in ["agent/src", "crates/mesh-proxy/src"] {
            only_in(directory, &word, &allowed);
        }
    }
}
