//! The chained CNI plugin for Kubernetes and Nomad, and its place in a network configuration.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use mesh_core::catalog::ContainerPlatform;
use mesh_net::files::{read_bounded, write_like};
use mesh_net::telemetry::Chain;
use serde_json::{Value, json};

use super::grant::PLUGIN;
use super::protocol::{self, Container, Labels, RECORDS_DIR, Request, is_valid_id, mesh_labels};

const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const CONFIG_BYTES_MAX: u64 = 4 << 20;

/// A failure, with its code in the specification.
struct PluginError(u32, String);

const INCOMPATIBLE_VERSION: u32 = 1;
const INVALID_VARIABLE: u32 = 4;
const UNDECODABLE: u32 = 6;
/// The first code that the specification leaves to plugins.
const REFUSED: u32 = 100;

/// Runs the command in `CNI_COMMAND`, with the configuration on standard input.
pub(super) async fn run() -> ExitCode {
    let config: serde_json::Result<Value> =
        serde_json::from_reader(std::io::stdin().take(CONFIG_BYTES_MAX));
    let version = config.as_ref().ok().and_then(|config| config["cniVersion"].as_str());
    let version = version.unwrap_or(VERSIONS[VERSIONS.len() - 1]);
    let result = match (variable("CNI_COMMAND").as_str(), &config) {
        ("VERSION", _) => Ok(Some(json!({ "cniVersion": version, "supportedVersions": VERSIONS }))),
        (_, Err(error)) => {
            Err(PluginError(UNDECODABLE, format!("the configuration is not JSON: {error}")))
        }
        _ if !VERSIONS.contains(&version) => {
            Err(PluginError(INCOMPATIBLE_VERSION, unsupported(version)))
        }
        (command, Ok(config)) => execute(command, config).await,
    };
    match result {
        Ok(output) => {
            output.iter().for_each(|output| println!("{output}"));
            ExitCode::SUCCESS
        }
        Err(PluginError(code, message)) => {
            println!("{}", json!({ "cniVersion": version, "code": code, "msg": message }));
            ExitCode::FAILURE
        }
    }
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn unsupported(version: &str) -> String {
    format!("cniVersion is {version:?}, expected one of {}", VERSIONS.join(", "))
}

async fn execute(command: &str, config: &Value) -> Result<Option<Value>, PluginError> {
    let (id, network) = (variable("CNI_CONTAINERID"), variable("CNI_NETNS"));
    let invalid =
        |name: &str| PluginError(INVALID_VARIABLE, format!("{name} is missing or invalid"));
    match command {
        // The helper notices by itself that a namespace has gone, and other pods do not need it.
        "GC" | "STATUS" => return Ok(None),
        "ADD" | "CHECK" | "DEL" if !is_valid_id(&id) => return Err(invalid("CNI_CONTAINERID")),
        "ADD" | "CHECK" if network.is_empty() => return Err(invalid("CNI_NETNS")),
        "ADD" | "CHECK" => {}
        "DEL" => {
            if Path::new(RECORDS_DIR).join(&id).is_file() {
                let _noticed_anyway = protocol::call::<()>(&Request::End { id }).await;
            }
            return Ok(None);
        }
        _ => return Err(invalid("CNI_COMMAND")),
    }
    let described = describe(config, &variable("CNI_ARGS"), id.clone(), network.into());
    if let Some(container) = described.map_err(|error| PluginError(REFUSED, error))? {
        let name = container.to_string();
        let (request, failure) = match command {
            "ADD" => {
                let container = Box::new(container);
                (Request::Attach { container, image: None, is_shared: false }, "cannot join")
            }
            _ => (Request::Check { id }, "is not in"),
        };
        let refused = |error| PluginError(REFUSED, format!("{name} {failure} the mesh: {error}"));
        protocol::call::<()>(&request).await.map_err(refused)?;
    }
    Ok((command == "ADD").then(|| config["prevResult"].clone()))
}

/// Returns the annotated pod whose `ADD` a runtime has `cached`, in the format of libcni. Pure.
pub(super) fn describe_cached(cached: &Value) -> Option<Container> {
    let (result, name) = (&cached["result"], cached["ifName"].as_str().filter(|it| *it == "eth0")?);
    let interfaces = || result["interfaces"].as_array().into_iter().flatten();
    let sandbox =
        || interfaces().filter(|it| it["name"] == name).find_map(|it| it["sandbox"].as_str());
    let network = cached["netns"].as_str().or_else(sandbox)?;
    let pair = |pair: &Value| Some(format!("{}={}", pair[0].as_str()?, pair[1].as_str()?));
    let arguments = Vec::from_iter(cached["cniArgs"].as_array()?.iter().filter_map(pair));
    let config = json!({ "runtimeConfig": cached["capabilityArgs"], "prevResult": result });
    let id = cached["containerId"].as_str()?.to_owned();
    describe(&config, &arguments.join(";"), id, network.into()).ok()?
}

/// Returns the pod or allocation that the runtime describes, if it claims anything. Pure.
fn describe(
    config: &Value, arguments: &str, id: String, network: PathBuf,
) -> Result<Option<Container>, String> {
    let mut values = BTreeMap::new();
    for (key, value) in arguments.split(';').filter_map(|pair| pair.split_once('=')) {
        // A job writes some of the values, and could otherwise name another namespace.
        if values.insert(key, value).is_some() {
            return Err(format!(
                "the CNI argument {key:?} is given twice: remove `;` from cni.args"
            ));
        }
    }
    let text = |key: &str| values.get(key).map(|value| (*value).to_owned());
    let required =
        |key: &str| text(key).ok_or(format!("the runtime does not pass {key}: upgrade it"));
    let is_nomad = config["platform"] == ContainerPlatform::Nomad.as_str();
    let labels = if is_nomad { nomad_labels(&values) } else { pod_labels(config) };
    if labels.is_empty() {
        return match is_nomad {
            true => Err("the network cni/mesh needs MESH_SERVICE in cni.args".to_owned()),
            false => Ok(None),
        };
    }
    let (platform, namespace, name, pod) = if is_nomad {
        let name = [required("NOMAD_JOB_ID")?, required("NOMAD_GROUP_NAME")?].join("-");
        (ContainerPlatform::Nomad, required("NOMAD_NAMESPACE")?, name, None)
    } else {
        let pod = Some(required("K8S_POD_UID")?);
        (
            ContainerPlatform::Kubernetes,
            required("K8S_POD_NAMESPACE")?,
            required("K8S_POD_NAME")?,
            pod,
        )
    };
    let address = |ip: &Value| ip["address"].as_str()?.split('/').next()?.parse::<IpAddr>().ok();
    let port = |mapping: &Value| {
        let port = mapping.get("containerPort").or(mapping.get("ContainerPort"))?;
        u16::try_from(port.as_u64()?).ok()
    };
    let ips = config["prevResult"]["ips"].as_array().into_iter().flatten();
    let mappings = config["runtimeConfig"]["portMappings"].as_array().into_iter().flatten();
    Ok(Some(Container {
        platform,
        id,
        name,
        namespace: Some(namespace),
        labels,
        network,
        user_network: None,
        stop_signal: None,
        pod,
        addresses: ips.filter_map(address).collect(),
        published: mappings.filter_map(port).collect(),
    }))
}

fn pod_labels(config: &Value) -> Labels {
    let annotations = config["runtimeConfig"][ANNOTATIONS].as_object().into_iter().flatten();
    mesh_labels(
        annotations.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))),
    )
}

/// `MESH_DIRECT_PORTS` is `direct_ports`, and `MESH_META_VERSION` is `meta.version`.
fn nomad_labels(values: &BTreeMap<&str, &str>) -> Labels {
    let label = |(key, value): (&&str, &&str)| {
        let key = key.strip_prefix("MESH_")?.to_ascii_lowercase();
        let meta = key.strip_prefix("meta_").map(|name| format!("meta.{name}"));
        Some((meta.unwrap_or(key), (*value).to_owned()))
    };
    values.iter().filter_map(label).collect()
}

/// Returns the plugin's entry in a list of plugins.
pub fn entry(platform: ContainerPlatform) -> Value {
    let capabilities = json!({ ANNOTATIONS: true, "portMappings": true });
    json!({ "type": PLUGIN, "platform": platform, "capabilities": capabilities })
}

/// Appends the plugin to the configuration in `dir` that Kubernetes uses, and removes it from all others.
/// Unless it `is_wanted`, it is removed from all. Returns whether a file has changed.
///
/// # Errors
/// Fails if there is no list of plugins to append to, or a file cannot be written.
pub fn chain(dir: &Path, is_wanted: bool) -> Result<bool, String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_config = |path: &PathBuf| {
        path.extension()
            .is_some_and(|ending| ["conf", "conflist", "json"].iter().any(|it| ending == *it))
    };
    let mut files = Vec::from_iter(entries.filter(is_config));
    files.sort();
    if is_wanted
        && files.first().is_none_or(|first| first.extension().is_none_or(|it| it != "conflist"))
    {
        return Err(format!(
            "the first network configuration in {} must be a .conflist file",
            dir.display()
        ));
    }
    let mut has_changed = false;
    for (index, path) in files.iter().enumerate() {
        let bytes = read_bounded(path, CONFIG_BYTES_MAX).unwrap_or_default();
        let before: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let (mut after, belongs) = (before.clone(), is_wanted && index == 0);
        let Some(plugins) = after.get_mut("plugins").and_then(Value::as_array_mut) else {
            if belongs {
                return Err(format!("{} has no list of plugins", path.display()));
            }
            continue;
        };
        let version = before["cniVersion"].as_str().filter(|it| !VERSIONS.contains(it));
        if let Some(version) = version.filter(|_| belongs) {
            return Err(format!("in {}, {}", path.display(), unsupported(version)));
        }
        let own = entry(ContainerPlatform::Kubernetes);
        // Another program may insist on being last.
        if belongs && plugins.contains(&own) {
            continue;
        }
        plugins.retain(|plugin| plugin["type"] != PLUGIN || plugin["platform"] != own["platform"]);
        plugins.extend(belongs.then_some(own));
        if after != before {
            write_like(path, format!("{after:#}\n").as_bytes())
                .map_err(|it| Chain(&it).to_string())?;
            has_changed = true;
        }
    }
    Ok(has_changed)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn job_cannot_name_another_namespace() {
        let config = entry(ContainerPlatform::Nomad);
        let describe = |own: &str| {
            let arguments = format!("NOMAD_JOB_ID=j;{own};NOMAD_GROUP_NAME=g;NOMAD_NAMESPACE=shop");
            describe(&config, &arguments, "1".to_owned(), PathBuf::new())
        };
        let found = describe("MESH_SERVICE=web;MESH_META_VERSION=2").unwrap().unwrap();
        assert_eq!(found.to_string(), "allocation shop/j-g");
        assert_eq!(Vec::from_iter(found.labels.keys()), ["meta.version", "service"]);
        assert!(describe("MESH_SERVICE=pay;NOMAD_NAMESPACE=hr").unwrap_err().contains("twice"));
        assert!(describe("A=b").unwrap_err().contains("MESH_SERVICE"));
    }

    #[test]
    fn plugin_is_in_the_first_list_only_and_leaves_no_trace() {
        let dir = tempfile::tempdir().unwrap();
        let (list, path) = (json!({ "name": "a", "plugins": [{ "type": "bridge" }] }), dir.path());
        let read = |name: &str| {
            serde_json::from_slice::<Value>(&std::fs::read(path.join(name)).unwrap()).unwrap()
        };
        assert!(chain(path, true).unwrap_err().contains(".conflist"));
        for name in ["20-a.conflist", "10-b.conflist"] {
            std::fs::write(path.join(name), list.to_string()).unwrap();
            assert_eq!([chain(path, true), chain(path, true)], [Ok(true), Ok(false)]);
            assert_eq!(read(name)["plugins"][1]["type"], PLUGIN);
        }
        assert_eq!(read("20-a.conflist"), list);
        assert_eq!((chain(path, false), read("10-b.conflist")), (Ok(true), list));
    }
}
