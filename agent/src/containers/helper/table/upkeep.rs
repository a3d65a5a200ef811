//! The helper's regular work, which repairs whatever it has missed or another program has removed.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::remedy;
use mesh_net::files::read_bounded;
use serde_json::Value;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::{ContainerTable, Entry, RECORD_BYTES_MAX};
use crate::containers::helper::probers;
use crate::containers::protocol::DirectCount;
use crate::containers::rules::{self, KUBELET_TABLE};
use crate::containers::{cni, direct, udp_replies};

/// How often the helper looks for containers that have ended, and in how many steps for all else.
const TICK: Duration = Duration::from_millis(500);
const TICKS_PER_REVIEW: u32 = 4;
const COUNT_EVERY: Duration = Duration::from_secs(10);
/// Where runtimes keep the result of each CNI call.
const CNI_RESULTS_DIR: &str = "/var/lib/cni/results";
const DOCKER_CONFIG: &str = "/etc/docker/daemon.json";
/// The copy that `mesh agent containers restore` keeps of the file that it has repaired.
const DOCKER_RESTORED: &str = "/etc/docker/mesh/daemon.json.restored";
/// How long Docker may lack the hook, as it does during `install` and `uninstall`.
const UNHOOKED_AFTER: Duration = Duration::from_secs(5);

impl ContainerTable {
    /// Never returns. It notifies `reviewed` whenever it has loaded all rules that were due.
    pub(in crate::containers::helper) async fn keep_up(&self, reviewed: &Notify) {
        let ends = async {
            loop {
                self.forget_ended();
                self.leave_unused_networks().await;
                sleep(TICK).await;
            }
        };
        let reviews = async {
            let (mut plain_pods, mut hooked_at) = (BTreeSet::new(), Instant::now());
            loop {
                self.read_settings();
                self.attach_late_pods(&mut plain_pods).await;
                self.admit_kubelet(&mut *self.loading.lock().await, true).await;
                self.load_due().await;
                reviewed.notify_one();
                self.chain_plugin();
                self.check_docker_hook(&mut hooked_at);
                sleep(TICK * TICKS_PER_REVIEW).await;
            }
        };
        let neighbors = async {
            loop {
                self.neighbors_changed.notified().await;
                let started_at = Instant::now();
                self.load_due().await;
                // A busy cluster must not keep the helper running nft.
                sleep(started_at.elapsed()).await;
            }
        };
        let counts = async {
            loop {
                sleep(COUNT_EVERY).await;
                self.count().await;
            }
        };
        tokio::join!(ends, reviews, neighbors, counts);
    }

    async fn leave_unused_networks(&self) {
        let used = || {
            let state = self.lock();
            let running = state.entries.values().filter(|entry| entry.ended_at.is_none());
            BTreeSet::from_iter(running.map(|entry| entry.network.inode))
        };
        let inodes = used();
        if self.lock().kept.has_unused(&inodes) {
            let (_loading, inodes) = (self.loading.lock().await, used());
            let due = self.lock().kept.take_due(&inodes);
            due.apply().await;
        }
    }

    async fn load_due(&self) {
        let due = {
            let state = self.lock();
            let is_due = |entry: &Entry| {
                let is_loaded =
                    !entry.script.is_empty() && Arc::ptr_eq(&entry.neighbors, &state.neighbors);
                let is_done = entry.is_reviewed
                    && entry.record.listed.attachment.is_ok()
                    && (is_loaded || entry.network.inode == self.host.inode);
                entry.is_decided && entry.ended_at.is_none() && !is_done
            };
            let due = state.entries.iter().filter(|(_, entry)| is_due(entry));
            Vec::from_iter(due.map(|(key, _)| key.clone()))
        };
        for key in due {
            let _loading = self.loading.lock().await;
            let _listed_with_its_error = self.load(&key).await;
        }
    }

    /// Reads each table's counts of direct connections. An unreadable table is loaded again.
    async fn count(&self) {
        let keys = Vec::from_iter(self.lock().entries.keys().cloned());
        let mut counted = Vec::new();
        for key in keys {
            let _loading = self.loading.lock().await;
            if self.network(&key).is_ok() {
                counted.extend(self.read_counts(&key).await.map(|counts| (key, counts)));
            }
        }
        self.change(|state| {
            for (key, counts) in counted {
                state.entries.entry(key).and_modify(|it| it.record.listed.direct = Some(counts));
            }
        });
    }

    async fn read_counts(&self, key: &str) -> Option<Vec<DirectCount>> {
        let (network, mut output) = (self.network(key).ok()?, Vec::new());
        let has_ipv6 =
            self.lock().entries.get(key)?.record.listed.addresses().iter().any(IpAddr::is_ipv6);
        // nftables 1.0.6 lists only one set at a time.
        let counts = [4].into_iter().chain(has_ipv6.then_some(6)).map(rules::counts_query);
        for query in counts.chain([format!("list chain {} replies", udp_replies::TABLE)]) {
            match network.run("nft", &["-j", &query], "").await {
                Ok(listed) => output.extend(listed),
                Err(error) => {
                    let mut state = self.lock();
                    let Entry { script, record, .. } = state.entries.get_mut(key)?;
                    tracing::warn!(
                        "loading the rules of {} again: {error}",
                        record.listed.container
                    );
                    (*script, record.listed.direct) = (String::new(), None);
                    return None;
                }
            }
        }
        Some(direct::parse_counts(&output))
    }

    /// Returns why the container `id` is not in the mesh, if it is not.
    pub(in crate::containers::helper) async fn check(&self, id: &str) -> Option<String> {
        let _loading = self.loading.lock().await;
        let Some(listed) = self.record(id).map(|record| record.listed) else {
            return Some("it is not attached".to_owned());
        };
        if let Err(reason) = listed.attachment {
            return Some(reason);
        }
        self.read_counts(&listed.key).await.is_none().then(|| "its rules are missing".to_owned())
    }

    /// Attaches the annotated pods that started while the plugin was not in the configuration.
    /// `plain` remembers the results that need no further look.
    async fn attach_late_pods(&self, plain: &mut BTreeSet<PathBuf>) {
        let before = std::mem::take(plain);
        if self.grant(ContainerPlatform::Kubernetes).is_none() {
            return;
        }
        for path in std::fs::read_dir(CNI_RESULTS_DIR).into_iter().flatten().flatten() {
            let path = path.path();
            if before.contains(&path) {
                plain.insert(path);
                continue;
            }
            // It may be half written.
            let Some(result) = read_json(&path) else { continue };
            match cni::describe_cached(&result).filter(|pod| pod.network.exists()) {
                Some(pod) if self.is_listed(&pod.id) => {}
                Some(pod) => {
                    let mut kubelet_script = self.loading.lock().await;
                    // If this fails, the agent reports the pod as running outside the mesh.
                    let Ok(key) = self.insert(pod, false) else { continue };
                    self.admit_kubelet(&mut kubelet_script, false).await;
                    let _listed_with_its_error = self.load(&key).await;
                }
                None => {}
            }
            plain.insert(path);
        }
    }

    fn is_listed(&self, id: &str) -> bool {
        self.lock().entries.values().any(|entry| entry.record.listed.container.id == id)
    }

    fn chain_plugin(&self) {
        let platform = ContainerPlatform::Kubernetes;
        // A plugin that is listed and missing would keep all pods from starting.
        let chained = self.grant(platform).map(|grant| {
            match grant.plugin_links().iter().any(|link| link.exists()) {
                true => cni::chain(&grant.conf_dir(platform), true),
                false => Err("the mesh's CNI plugin is not installed".to_owned()),
            }
        });
        if chained == Some(Ok(true)) {
            tracing::warn!("put the plugin back into the network configuration");
        }
        let message = chained
            .and_then(Result::err)
            .map(|error| format!("new pods are attached only after they have started: {error}"));
        self.report("cni", message.map(|message| (message, remedy::chain_plugin().into())));
    }

    fn check_docker_hook(&self, hooked_at: &mut Instant) {
        // Another socket may be that of a daemon with another file.
        let is_installed = self.grant(ContainerPlatform::Docker).is_some_and(|grant| {
            grant.socket.is_none() || Path::new(DOCKER_RESTORED).parent().is_some_and(Path::exists)
        });
        let config = is_installed.then(|| read_json(Path::new(DOCKER_CONFIG)).unwrap_or_default());
        let fault = config.and_then(|config| {
            if config["default-runtime"] != "mesh" || config["runtimes"]["mesh"].is_null() {
                return Some(
                    "has lost the mesh's runtime, so new containers may start unprotected",
                );
            }
            let is_restored = read_json(Path::new(DOCKER_RESTORED)) == Some(config);
            is_restored.then_some("had lost the mesh's runtime, which was put back for Docker")
        });
        if fault.is_none() {
            *hooked_at = Instant::now();
        }
        let fault = fault.filter(|_| hooked_at.elapsed() >= UNHOOKED_AFTER);
        let fault = fault.map(|it| (format!("{DOCKER_CONFIG} {it}"), remedy::hook_docker().into()));
        self.report("docker hook", fault);
    }

    /// Loads the host's table for the kubelet's probes if it differs from `loaded`, or is missing.
    pub(super) async fn admit_kubelet(&self, loaded: &mut String, checks_table: bool) {
        let pods = {
            let state = self.lock();
            let running = state.entries.values().filter(|entry| entry.ended_at.is_none());
            Vec::from_iter(running.flat_map(|Entry { record, .. }| {
                record.listed.container.addresses.iter().map(|address| (*address, record.proof))
            }))
        };
        let cgroups = probers::workload_cgroups();
        let script = rules::kubelet_script(&pods, &cgroups);
        let is_missing =
            async || self.host.load(&format!("list table {KUBELET_TABLE}\n")).await.is_err();
        if script != *loaded || checks_table && !pods.is_empty() && is_missing().await {
            let result = self.host.load(&script).await;
            // A kernel before 5.13 cannot match a cgroup, and failing probes restart all pods.
            let plain = rules::kubelet_script(&pods, &[]);
            let has_plain = result.is_err() && self.host.load(&plain).await.is_ok();
            *loaded = if result.is_ok() { script } else { String::new() };
            let effect = match has_plain || result.is_ok() {
                true => "pods that run as root on the host's network can bypass the mesh",
                false => "the health checks of the kubelet and Nomad are refused",
            };
            let cause = result.err().or(cgroups.is_empty().then(|| probers::NO_CGROUP.to_owned()));
            let message = cause.filter(|_| !pods.is_empty()).map(|it| format!("{effect}: {it}"));
            self.report(
                "kubelet",
                message.map(|it| (it, remedy::read_errors("mesh-containers").into())),
            );
        }
    }
}

fn read_json(path: &Path) -> Option<Value> {
    serde_json::from_slice(&read_bounded(path, RECORD_BYTES_MAX).ok()?).ok()
}
