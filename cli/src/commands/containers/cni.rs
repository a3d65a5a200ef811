//! Installs the CNI plugin: in the network of Kubernetes, or in a new one for Nomad.

use std::path::PathBuf;

use mesh_agent::containers::{Grant, cni, grant_path};
use mesh_core::catalog::ContainerPlatform;
use serde_json::json;

use super::host::{AGENT, output, remove, write};
use crate::error::CliError;

pub(super) fn is_hooked(grant: &Grant) -> bool {
    grant.plugin_links().iter().any(|link| link.exists())
}

/// Refuses a Nomad that does not name an allocation's namespace, because a job could then name any.
pub(super) async fn check_nomad() -> Result<(), CliError> {
    // Without the program, Nomad may be installed later.
    let printed = output("nomad", &["version"]).await.unwrap_or_default();
    let version = printed.split_whitespace().nth(1).unwrap_or_default().trim_start_matches('v');
    let numbers = Vec::from_iter(version.split(['.', '+', '-']).map_while(|it| it.parse().ok()));
    if !numbers.is_empty() && numbers < vec![1_u32, 9, 4] {
        return Err(CliError::Refused(format!(
            "a job of Nomad {version} can choose the namespace that the mesh sees\n  hint: upgrade \
             Nomad to 1.9.4 or later"
        )));
    }
    Ok(())
}

pub(super) fn install(platform: ContainerPlatform, grant: &Grant) -> Result<bool, CliError> {
    let refuse = |cause: String, key: &str| {
        let path = grant_path("/etc/mesh/services.d".as_ref(), platform);
        let hint = format!("install the CNI plugins, or first write {} with {key}", path.display());
        CliError::Refused(format!("{cause}\n  hint: {hint}"))
    };
    let (links, mut has_changed) = (grant.plugin_links(), false);
    if links.is_empty() {
        return Err(refuse("this host has no directory of CNI plugins".to_owned(), "cni_bin_dir"));
    }
    for link in links.iter().filter(|link| !link.is_symlink()) {
        std::os::unix::fs::symlink(AGENT, link).map_err(|it| CliError::file("create", link, it))?;
        has_changed = true;
    }
    let has_network = match platform {
        ContainerPlatform::Nomad if nomad_file(grant).exists() => false,
        ContainerPlatform::Nomad => write(&nomad_file(grant), nomad_network().as_bytes(), 0o644)?,
        _ => {
            cni::chain(&grant.conf_dir(platform), true).map_err(|it| refuse(it, "cni_conf_dir"))?
        }
    };
    Ok(has_changed || has_network)
}

/// The links stay if `is_shared` with the other platform.
pub(super) fn uninstall(
    platform: ContainerPlatform, grant: &Grant, is_shared: bool,
) -> Result<bool, CliError> {
    let mut has_changed = match platform {
        ContainerPlatform::Nomad => {
            let (file, is_usual) = (nomad_file(grant), grant.cni_conf_dir.is_none());
            let has_changed = remove(&file)?;
            for dir in file.ancestors().skip(1).take(2).filter(|_| is_usual) {
                let _not_empty = std::fs::remove_dir(dir);
            }
            has_changed
        }
        _ => cni::chain(&grant.conf_dir(platform), false).map_err(CliError::Refused)?,
    };
    for link in grant.plugin_links().iter().filter(|_| !is_shared) {
        has_changed |= remove(link)?;
    }
    Ok(has_changed)
}

fn nomad_file(grant: &Grant) -> PathBuf {
    grant.conf_dir(ContainerPlatform::Nomad).join("mesh.conflist")
}

/// Like Nomad's own `bridge` mode, on the subnet after that one.
fn nomad_network() -> String {
    let ipam = json!({
        "type": "host-local", "ranges": [[{ "subnet": "172.26.80.0/20" }]], "routes": [{ "dst": "0.0.0.0/0" }],
    });
    let plugins = json!([
        { "type": "loopback" },
        { "type": "bridge", "bridge": "nomad-mesh", "isGateway": true, "ipMasq": true, "ipam": ipam },
        { "type": "firewall", "backend": "iptables" },
        { "type": "portmap", "capabilities": { "portMappings": true }, "snat": true },
        cni::entry(ContainerPlatform::Nomad),
    ]);
    format!("{:#}\n", json!({ "cniVersion": "0.4.0", "name": "mesh", "plugins": plugins }))
}
