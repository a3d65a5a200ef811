//! `containers.d/PLATFORM.toml`: the services that root lets a platform's containers claim.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_core::catalog::{ContainerPlatform, ServiceGlob};
use mesh_core::intercept::Net;
use mesh_core::name::ServiceName;
use serde::{Deserialize, Serialize};

use super::protocol::Container;

/// The type of the CNI plugin, and the name of its link to `mesh-agent`.
pub(super) const PLUGIN: &str = "mesh-cni";

/// The settings of one platform.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Grant {
    /// The services that the containers of Docker or Podman may claim.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub services: Vec<ServiceGlob>,
    /// The socket of their engine, if it is not the usual one.
    pub socket: Option<PathBuf>,
    /// The `[source]` in agent.toml with which the agent reads this node's pods.
    pub source: Option<ServiceName>,
    /// This node's name in Kubernetes, if it is not the host's.
    pub node: Option<String>,
    /// The directory of CNI's network configurations, if it is not the usual one.
    pub cni_conf_dir: Option<PathBuf>,
    /// The same for CNI's plugins.
    pub cni_bin_dir: Option<PathBuf>,
    /// The networks to which all TCP connections of the containers pass the agent.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub intercept: Vec<Net>,
    /// The exceptions from `intercept`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub except: Vec<Net>,
    /// The services whose containers may leave ports open. If it is unset, all may, with a warning.
    pub(crate) allow_plaintext: Option<Vec<ServiceGlob>>,
    /// The same for reading their private keys.
    pub(crate) allow_export_key: Option<Vec<ServiceGlob>>,
    /// By namespace of Kubernetes or Nomad, the services that it may claim.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, Vec<ServiceGlob>>,
}

/// A label that weakens protection, and that the grant does not allow.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Ungranted {
    pub(super) label: &'static str,
    /// The key that would allow it.
    pub(super) key: &'static str,
    /// Whether that key is set, so that the container is refused.
    pub(super) is_refused: bool,
}

/// Returns the file of `platform`, where the agent's service files are in `services_dir`.
pub fn grant_path(services_dir: &Path, platform: ContainerPlatform) -> PathBuf {
    services_dir.with_file_name("containers.d").join(format!("{platform}.toml"))
}

impl Grant {
    /// Parses the file of `platform`.
    ///
    /// # Errors
    /// Returns the first error, with its line.
    pub fn parse(platform: ContainerPlatform, bytes: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).map_err(|_| "the file is not UTF-8: save it as that")?;
        let text = text.trim_start_matches('\u{feff}');
        let grant: Self = toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            format!("line {}: {}", before.matches('\n').count() + 1, error.message())
        })?;
        grant.check(platform).map(|()| grant)
    }

    fn check(&self, platform: ContainerPlatform) -> Result<(), String> {
        let (uses_cni, is_kubernetes) =
            (platform.uses_cni(), platform == ContainerPlatform::Kubernetes);
        let keys = [
            ("services", !self.services.is_empty(), !uses_cni),
            ("socket", self.socket.is_some(), !uses_cni),
            ("namespaces", !self.namespaces.is_empty(), uses_cni),
            ("cni_conf_dir", self.cni_conf_dir.is_some(), uses_cni),
            ("cni_bin_dir", self.cni_bin_dir.is_some(), uses_cni),
            ("source", self.source.is_some(), is_kubernetes),
            ("node", self.node.is_some(), is_kubernetes),
        ];
        if let Some((key, ..)) = keys.iter().find(|(_, is_set, applies)| *is_set && !applies) {
            return Err(format!("{key} does not apply to {platform}: remove it"));
        }
        let paths = [&self.socket, &self.cni_conf_dir, &self.cni_bin_dir];
        if let Some(path) = paths.into_iter().flatten().find(|path| path.is_relative()) {
            return Err(format!("{path:?} is relative, expected an absolute path"));
        }
        if self.services.is_empty() && self.namespaces.is_empty() {
            let example = if uses_cni {
                "namespaces = { shop = [\"shop-*\"] }"
            } else {
                "services = [\"shop-*\"]"
            };
            return Err(format!("it grants nothing, expected such as {example}"));
        }
        if is_kubernetes && self.source.is_none() {
            return Err(
                "source is missing, expected the name of a [source] in agent.toml".to_owned()
            );
        }
        if self.intercept.is_empty() && !self.except.is_empty() {
            return Err("except has no effect without intercept".to_owned());
        }
        Ok(())
    }

    /// Returns the socket of the engine of `platform`.
    pub fn engine_socket(&self, platform: ContainerPlatform) -> PathBuf {
        let is_docker = platform == ContainerPlatform::Docker;
        let usual = if is_docker { "/run/docker.sock" } else { "/run/podman/podman.sock" };
        self.socket.clone().unwrap_or_else(|| usual.into())
    }

    /// Returns the directory of the network configurations of `platform`.
    pub fn conf_dir(&self, platform: ContainerPlatform) -> PathBuf {
        let is_nomad = platform == ContainerPlatform::Nomad;
        let usual = if is_nomad { "/opt/cni/config" } else { "/etc/cni/net.d" };
        self.cni_conf_dir.clone().unwrap_or_else(|| usual.into())
    }

    /// Returns where the links to the CNI plugin belong: in each usual directory that has plugins.
    pub fn plugin_links(&self) -> Vec<PathBuf> {
        let usual =
            ["/opt/cni/bin", "/usr/lib/cni", "/usr/libexec/cni"].map(PathBuf::from).to_vec();
        let dirs = self.cni_bin_dir.clone().map_or(usual, |dir| vec![dir]).into_iter();
        dirs.filter(|dir| dir.is_dir()).map(|dir| dir.join(PLUGIN)).collect()
    }

    /// Returns the labels of `container`, which claims `service`, that need more than that.
    pub(super) fn ungranted(&self, container: &Container, service: &ServiceName) -> Vec<Ungranted> {
        let labels = [
            ("plaintext", "strict", "allow_plaintext", &self.allow_plaintext),
            ("direct_ports", "", "allow_plaintext", &self.allow_plaintext),
            ("export_key", "false", "allow_export_key", &self.allow_export_key),
        ];
        let weakening = labels.into_iter().filter(|(label, harmless, _, allowed)| {
            container.labels.get(*label).is_some_and(|value| value != harmless)
                && !allowed.iter().flatten().any(|pattern| pattern.matches(service))
        });
        weakening
            .map(|(label, _, key, set)| Ungranted { label, key, is_refused: set.is_some() })
            .collect()
    }

    /// Returns whether `container` may claim `service`.
    pub(super) fn allows(&self, container: &Container, service: &ServiceName) -> bool {
        let patterns = match &container.namespace {
            Some(namespace) => self.namespaces.get(namespace).map_or(&[][..], Vec::as_slice),
            None => &self.services,
        };
        patterns.iter().any(|pattern| pattern.matches(service))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use ContainerPlatform::{Docker, Kubernetes, Nomad};

    use super::*;
    use crate::containers::claim::tests::container;

    #[test]
    fn namespace_claims_only_its_own_services() {
        let grant =
            Grant::parse(Nomad, b"namespaces = { shop = ['shop-*'], hr = ['pay'] }").unwrap();
        let allows = |namespace: &str, service: &str| {
            let container = Container { namespace: Some(namespace.to_owned()), ..container(&[]) };
            grant.allows(&container, &service.parse().unwrap())
        };
        assert!(allows("shop", "shop-web") && allows("hr", "pay"));
        assert!(!allows("shop", "pay") && !allows("other", "shop-web"));
    }

    #[test]
    fn weakening_labels_are_refused_once_their_key_is_set() {
        let labels = [("plaintext", "permissive"), ("export_key", "true")];
        for (keys, want) in [
            ("", vec![("plaintext", false), ("export_key", false)]),
            ("allow_plaintext = ['w*']\nallow_export_key = []", vec![("export_key", true)]),
            ("allow_plaintext = ['db']\nallow_export_key = ['web']", vec![("plaintext", true)]),
        ] {
            let grant =
                Grant::parse(Docker, format!("services = ['*']\n{keys}").as_bytes()).unwrap();
            let found = grant.ungranted(&container(&labels), &"web".parse().unwrap());
            assert_eq!(Vec::from_iter(found.iter().map(|it| (it.label, it.is_refused))), want);
        }
    }

    #[test]
    fn errors_name_the_key() {
        for (platform, text, want) in [
            (Docker, "\u{feff}\r\nservice = ['a']", "line 2: unknown field `service`"),
            (Docker, "", "grants nothing"),
            (Docker, "services = ['a']\nnode = 'n'", "node does not apply to docker"),
            (Docker, "services = ['a']\nexcept = ['10.0.0.0/8']", "no effect"),
            (Nomad, "services = ['a']", "services does not apply"),
            (Kubernetes, "namespaces.a = ['a']", "source is missing"),
        ] {
            let error = Grant::parse(platform, text.as_bytes()).unwrap_err();
            assert!(error.contains(want), "{text}: {error}");
        }
    }
}
