//! The containers that claim a service. State kind: *derived*, from records that last until a reboot.
//!
//! A container whose claim is no longer granted loses its listeners and keeps its rules, so it is cut
//! off and never open. A new helper gives each container new listeners.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mesh_core::catalog::ContainerPlatform;
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::InstanceId;
use mesh_core::remedy;
use mesh_net::files::read_bounded;
use mesh_sys::sync::Unpoisoned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

use super::grants::Grants;
use super::network::{ContainerSockets, Network, inode_at};
use super::probers;
use crate::containers::claim::Claim;
use crate::containers::cni;
use crate::containers::engine::SIGKILL;
use crate::containers::grant::{Grant, grant_path};
use crate::containers::protocol::{
    Attachment, Container, ListedContainer, Listing, Phase, PodSource, RECORDS_DIR,
};
use crate::containers::rules::{self, AgentAddresses, ContainerRules, KUBELET_TABLE};

/// How long a container stays listed after it has ended.
const LINGER: Duration = Duration::from_secs(2);
const RECORD_BYTES_MAX: u64 = 2 << 20;

pub(super) struct ContainerTable {
    services_dir: PathBuf,
    host: Network,
    state: Mutex<TableState>,
    /// Held while rules are loaded. It has the host's script for the kubelet.
    loading: tokio::sync::Mutex<String>,
    listing: watch::Sender<Listing>,
}

#[derive(Default)]
struct TableState {
    /// By key.
    entries: BTreeMap<String, Entry>,
    grants: Grants,
    agent: AgentAddresses,
    host_addresses: BTreeSet<IpAddr>,
    faults: BTreeMap<String, (String, String)>,
}

struct Entry {
    record: Record,
    network: Network,
    sockets: Option<ContainerSockets>,
    /// The rules that this process has loaded.
    script: String,
    ended_at: Option<Instant>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Record {
    listed: ListedContainer,
    inode: u64,
    /// Whether its image was checked by its ID, and what is wrong with that.
    image_fault: Option<Result<(), String>>,
}

impl ContainerTable {
    /// Starts from the records of the previous helper. The first review loads their rules.
    pub(super) fn restore(services_dir: &Path, agent: AgentAddresses) -> Result<Self, String> {
        let host = Network::of_host()
            .map_err(|error| format!("cannot open the host's network: {error}"))?;
        crate::identity::private_dir(Path::new(RECORDS_DIR))
            .map_err(|error| format!("cannot create {RECORDS_DIR}: {error}"))?;
        let mut state =
            TableState { grants: Grants::read(services_dir), agent, ..TableState::default() };
        for path in
            std::fs::read_dir(RECORDS_DIR).into_iter().flatten().flatten().map(|it| it.path())
        {
            let entry = read_bounded(&path, RECORD_BYTES_MAX).ok().and_then(|bytes| {
                let record: Record = serde_json::from_slice(&bytes).ok()?;
                let network = host.open(&record.listed.container.network).ok()?;
                (network.inode == record.inode).then(|| Entry::new(record, network))
            });
            match entry {
                Some(entry) => drop(state.entries.insert(entry.record.listed.key.clone(), entry)),
                None => drop(std::fs::remove_file(path)),
            }
        }
        let keys = Vec::from_iter(state.entries.keys().cloned());
        let (services_dir, state) = (services_dir.to_owned(), Mutex::new(state));
        let table = Self {
            services_dir,
            host,
            state,
            loading: Default::default(),
            listing: Default::default(),
        };
        table.change(|state| keys.iter().for_each(|key| drop(table.prepare(state, key))));
        Ok(table)
    }

    pub(super) fn listings(&self) -> watch::Receiver<Listing> {
        self.listing.subscribe()
    }

    pub(super) fn grant(&self, platform: ContainerPlatform) -> Option<Grant> {
        self.lock().grants.by_platform.get(&platform).cloned()
    }

    /// Returns the network of the attached container `key`.
    pub(super) fn network(&self, key: &str) -> Result<Network, String> {
        self.attached(key, |entry, _| Ok(entry.network.clone()))
    }

    pub(super) fn listeners(&self, key: &str) -> Result<Vec<OwnedFd>, String> {
        self.attached(key, |_, sockets| sockets.fds.iter().map(OwnedFd::try_clone).collect())
    }

    fn attached<T>(
        &self, key: &str, read: impl FnOnce(&Entry, &ContainerSockets) -> std::io::Result<T>,
    ) -> Result<T, String> {
        let state = self.lock();
        let entry = state.entries.get(key).and_then(|entry| Some((entry, entry.sockets.as_ref()?)));
        let (entry, sockets) = entry.ok_or("the container has ended, or is no longer attached")?;
        read(entry, sockets).map_err(|error| error.to_string())
    }

    /// Attaches a container that is about to start. If that fails, it does not start, and is not listed.
    pub(super) async fn attach(&self, container: Container) -> Result<(), String> {
        let mut kubelet_script = self.loading.lock().await;
        self.read_settings();
        let key = self.insert(container, true)?;
        let result = self.load(&key).await;
        if result.is_err() {
            self.change(|state| state.entries.remove(&key).iter().for_each(Entry::delete_record));
        }
        self.admit_kubelet(&mut kubelet_script, false).await;
        result
    }

    /// Lists a running container, and attaches it unless its image has a fault.
    pub(super) async fn adopt(&self, container: Container, image_fault: Option<String>) {
        let _loading = self.loading.lock().await;
        let Ok(key) = self.insert(container, false) else { return };
        if let Some(entry) = self.lock().entries.get_mut(&key) {
            entry.record.image_fault = Some(image_fault.map_or(Ok(()), Err));
        }
        let _listed_with_its_error = self.load(&key).await;
    }

    /// Returns whether this run of `container` is listed, and its image has been checked.
    pub(super) fn has_checked(&self, container: &Container) -> bool {
        let (key, state) =
            (key_of(container, inode_at(&container.network).unwrap_or(0)), self.lock());
        state
            .entries
            .get(&key)
            .is_some_and(|entry| entry.record.image_fault.is_some() && entry.ended_at.is_none())
    }

    pub(super) fn was_hooked(&self, id: &str) -> bool {
        self.lock().running(id).is_some_and(|entry| entry.record.listed.is_hooked)
    }

    /// Records what the engine says of `container`.
    pub(super) fn update(&self, container: &Container, unready: Option<String>) {
        self.change(|state| {
            let Some(entry) = state.running(&container.id) else { return };
            let listed = &mut entry.record.listed;
            if (&listed.unready, &listed.container.published) != (&unready, &container.published) {
                (listed.unready, listed.container.published) =
                    (unready, container.published.clone());
                entry.save();
            }
        });
    }

    /// Drains the container `id` if `signal` stops it.
    pub(super) fn signal(&self, id: &str, signal: u32) {
        self.change(|state| {
            let Some(entry) = state.running(id) else { return };
            let listed = &mut entry.record.listed;
            if signal == SIGKILL || Some(signal) == listed.container.stop_signal {
                listed.phase = Phase::Stopping;
                entry.save();
            }
        });
    }

    /// Returns the instance of the container `id`, if that is being drained.
    pub(super) fn draining(&self, id: &str) -> Option<InstanceId> {
        let mut state = self.lock();
        let listed = &state.running(id)?.record.listed;
        listed.instance().filter(|_| listed.phase == Phase::Stopping && listed.attachment.is_ok())
    }

    /// Returns whether `container` only repeats the labels of its pod, as `podman kube play` makes it.
    pub(super) fn is_in_pod(&self, container: &Container) -> bool {
        let inode = inode_at(&container.network).filter(|inode| *inode != self.host.inode);
        self.lock().entries.values().any(|entry| {
            let pod = &entry.record.listed.container;
            Some(entry.network.inode) == inode
                && pod.id != container.id
                && pod.labels == container.labels
        })
    }

    pub(super) fn end(&self, id: &str) {
        self.change(|state| state.running(id).into_iter().for_each(Entry::end));
    }

    /// Notes the containers that have ended, and drops them a moment later.
    pub(super) fn forget_ended(&self) {
        let is_gone = |entry: &Entry| {
            entry.ended_at.is_none()
                && inode_at(&entry.record.listed.container.network) != Some(entry.network.inode)
        };
        let has_lingered = |entry: &Entry| entry.ended_at.is_some_and(|at| at.elapsed() >= LINGER);
        if self.lock().entries.values().any(|entry| is_gone(entry) || has_lingered(entry)) {
            self.change(|state| {
                state.entries.values_mut().filter(|entry| is_gone(entry)).for_each(Entry::end);
                state.entries.retain(|_, entry| !has_lingered(entry));
            });
        }
    }

    /// Deletes the tables of the containers of `platform`, and forgets them.
    pub(super) async fn release(&self, platform: ContainerPlatform) {
        let mut kubelet_script = self.loading.lock().await;
        self.read_settings();
        let (released, kept): (BTreeMap<_, _>, _) = std::mem::take(&mut self.lock().entries)
            .into_iter()
            .partition(|(_, entry)| entry.record.listed.platform() == platform);
        self.change(|state| state.entries = kept);
        for entry in released.values() {
            entry.delete_record();
            if entry.network.inode != self.host.inode {
                let _ended = entry.network.load(&rules::removal()).await;
            }
        }
        self.admit_kubelet(&mut kubelet_script, false).await;
    }

    /// Applies changed settings, and repairs what other programs have removed.
    pub(super) async fn review(&self) {
        let has_changed = self.read_settings();
        let is_due = |entry: &Entry| {
            let is_loaded = !entry.script.is_empty() || entry.network.inode == self.host.inode;
            entry.ended_at.is_none()
                && (has_changed || !is_loaded || entry.record.listed.attachment.is_err())
        };
        let due = Vec::from_iter(
            self.lock().entries.iter().filter(|(_, it)| is_due(it)).map(|(key, _)| key.clone()),
        );
        for key in due {
            let _loading = self.loading.lock().await;
            let _listed_with_its_error = self.load(&key).await;
        }
        let mut kubelet_script = self.loading.lock().await;
        self.admit_kubelet(&mut kubelet_script, true).await;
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
            .map(|error| format!("new pods are not attached: {error}"));
        self.report("cni", message.map(|message| (message, remedy::chain_plugin().into())));
    }

    /// Sets or clears the `fault` of `subject`, which has a message and a fix.
    pub(super) fn report(&self, subject: &str, fault: Option<(String, String)>) {
        if self.lock().faults.get(subject) != fault.as_ref() {
            self.change(|state| match fault {
                Some(fault) => drop(state.faults.insert(subject.to_owned(), fault)),
                None => drop(state.faults.remove(subject)),
            });
        }
    }

    /// Returns whether the grants or the agent's settings have changed.
    fn read_settings(&self) -> bool {
        let grants = Grants::read(&self.services_dir);
        let agent = super::agent_config().ok().map(|config| AgentAddresses::of(&config));
        let mut state = self.lock();
        let agent = agent.unwrap_or_else(|| state.agent.clone());
        if grants.by_platform.keys().any(|platform| platform.uses_cni()) {
            state.set_host_addresses(probers::host_addresses());
        }
        if (&state.grants, &state.agent) == (&grants, &agent) {
            return false;
        }
        (state.grants, state.agent) = (grants, agent);
        // The next review then loads them all, even if this is not one.
        state.entries.values_mut().for_each(|entry| entry.script.clear());
        drop(state);
        self.change(|_| {});
        true
    }

    /// Adds this run of `container` unless it is known, and returns its key.
    fn insert(&self, container: Container, is_hooked: bool) -> Result<String, String> {
        if container.id.is_empty()
            || !container.id.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        {
            return Err("its ID is invalid".to_owned());
        }
        let network = self
            .host
            .open(&container.network)
            .map_err(|error| format!("cannot open its network: {error}"))?;
        let (key, mut state) = (key_of(&container, network.inode), self.lock());
        let is_same = |entry: &Entry| {
            entry.ended_at.is_none() && entry.record.listed.container.network == container.network
        };
        if state.entries.get(&key).is_some_and(is_same) {
            return Ok(key);
        }
        state.running(&container.id).into_iter().for_each(Entry::end);
        if state.entries.len() >= 2 * INSTANCES_PER_NODE_MAX {
            return Err(format!("a host can have at most {INSTANCES_PER_NODE_MAX} instances"));
        }
        let unready = (!container.platform.uses_cni() && !container.labels.contains_key("check"))
            .then(|| "its engine has not reported on it yet".to_owned());
        let attachment = Err(String::new());
        let listed = ListedContainer {
            key: key.clone(),
            container,
            phase: Phase::Running,
            unready,
            is_hooked,
            attachment,
        };
        let record = Record { listed, inode: network.inode, image_fault: None };
        state.entries.insert(key.clone(), Entry::new(record, network));
        Ok(key)
    }

    /// Brings the container `key` in line with its claim and the grants. The caller holds `loading`.
    async fn load(&self, key: &str) -> Result<(), String> {
        let prepared = self.prepare(&mut self.lock(), key);
        let result = match prepared {
            Ok(Some((network, script))) => network.load(&script).await.map(|()| Some(script)),
            other => other.map(|_| None),
        };
        self.change(|state| {
            let Some(entry) = state.entries.get_mut(key).filter(|entry| entry.ended_at.is_none())
            else {
                return;
            };
            match &result {
                Ok(script) => entry.script = script.clone().unwrap_or_else(|| entry.script.clone()),
                Err(error) => entry.refuse(error),
            }
            entry.save();
        });
        result.map(drop)
    }

    /// Decides on the claim of `key`, and opens its sockets. Returns the rules, if they must be loaded.
    fn prepare(
        &self, state: &mut TableState, key: &str,
    ) -> Result<Option<(Network, String)>, String> {
        let judged = self.judge(state, key);
        let TableState { entries, agent, host_addresses, .. } = state;
        let entry = entries.get_mut(key).ok_or("the container has ended")?;
        let (claim, grant) = judged.inspect_err(|error| entry.refuse(error))?;
        let listed = &mut entry.record.listed;
        if entry.network.inode == self.host.inode {
            listed.attachment = Ok(Attachment::Cgroup(cgroup_of(&listed.container.network)?));
            return Ok(None);
        }
        let sockets = match &mut entry.sockets {
            Some(sockets) => sockets,
            none => {
                let sockets = none.insert(entry.network.listen(|port| claim.listens_on(port))?);
                listed.attachment = Ok(Attachment::Listeners(mesh_net::clock::now().0));
                sockets
            }
        };
        let kubelet = &probers::sources(host_addresses, &listed.container.addresses);
        let script =
            ContainerRules { claim: &claim, grant: &grant, agent, ports: &sockets.ports, kubelet }
                .script();
        Ok((script != entry.script).then(|| (entry.network.clone(), script)))
    }

    /// Returns the claim of `key` and its grant, or why it is refused.
    fn judge(&self, state: &TableState, key: &str) -> Result<(Claim, Grant), String> {
        let Entry { record, network, .. } =
            state.entries.get(key).ok_or("the container has ended")?;
        let container @ Container { platform, .. } = &record.listed.container;
        record.image_fault.clone().unwrap_or(Ok(()))?;
        let is_on_host = network.inode == self.host.inode;
        let claim = Claim::of(container, is_on_host)?;
        let grant = state.grants.by_platform.get(platform);
        let grant = grant
            .ok_or_else(|| format!("run `mesh agent containers install {platform}` on its host"))?;
        let (service, path) =
            (&claim.instance.file.service, grant_path(&self.services_dir, *platform));
        if !grant.allows(container, service) {
            return Err(format!("{} does not let it claim the service {service}", path.display()));
        }
        if is_on_host && !grant.intercept.is_empty() {
            return Err(format!("`intercept` in {} needs a network of its own", path.display()));
        }
        let is_rival = |(other_key, other): &(&String, &Entry)| {
            *other_key != key
                && other.network.inode == network.inode
                && other.sockets.is_some()
                && other.ended_at.is_none()
                && inode_at(&other.record.listed.container.network) == Some(network.inode)
        };
        match state.entries.iter().find(is_rival) {
            Some((_, other)) => Err(format!(
                "it shares the network of {}, and so its identity: remove the mesh labels of one of them",
                other.record.listed.container
            )),
            None => Ok((claim, grant.clone())),
        }
    }

    /// Loads the host's table for the kubelet's probes if it differs from `loaded`, or is missing.
    async fn admit_kubelet(&self, loaded: &mut String, checks_table: bool) {
        let mut pods: Vec<IpAddr> = {
            let state = self.lock();
            let running = state.entries.values().filter(|entry| entry.ended_at.is_none());
            running.flat_map(|entry| entry.record.listed.container.addresses.clone()).collect()
        };
        pods.sort();
        pods.dedup();
        let cgroups = probers::workload_cgroups();
        let script = rules::kubelet_script(&pods, &cgroups);
        let is_missing =
            async || self.host.load(&format!("list table {KUBELET_TABLE}\n")).await.is_err();
        if script != *loaded || checks_table && !pods.is_empty() && is_missing().await {
            let result = self.host.load(&script).await;
            // A kernel before 5.13 cannot match a cgroup, and failing probes would restart all pods.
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

    fn lock(&self) -> MutexGuard<'_, TableState> {
        self.state.lock().unpoisoned()
    }

    /// Runs `change`, and publishes the result.
    fn change<T>(&self, change: impl FnOnce(&mut TableState) -> T) -> T {
        let mut state = self.lock();
        let (result, listing) = (change(&mut state), state.listing());
        self.listing.send_if_modified(|current| std::mem::replace(current, listing) != *current);
        result
    }
}

impl TableState {
    /// The next review loads the rules that depend on them.
    fn set_host_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if std::mem::replace(&mut self.host_addresses, addresses) != self.host_addresses {
            let all = self.entries.values_mut();
            all.filter(|entry| entry.record.listed.platform().uses_cni())
                .for_each(|entry| entry.script.clear());
        }
    }

    fn running(&mut self, id: &str) -> Option<&mut Entry> {
        self.entries
            .values_mut()
            .find(|entry| entry.record.listed.container.id == id && entry.ended_at.is_none())
    }

    fn listing(&self) -> Listing {
        let Grants { by_platform, errors } = &self.grants;
        let mut faults = self.faults.clone();
        for (path, error) in errors {
            let (path, fix) =
                (path.display().to_string(), "correct the file; its last valid contents apply");
            faults.insert(path.clone(), (format!("{path}: {error}"), fix.to_owned()));
        }
        let pods = by_platform.get(&ContainerPlatform::Kubernetes).and_then(|grant| {
            let host = || rustix::system::uname().nodename().to_string_lossy().to_lowercase();
            Some(PodSource {
                source: grant.source.clone()?,
                node: grant.node.clone().unwrap_or_else(host),
            })
        });
        // One that is being attached has neither a result nor an error yet.
        let decided = self.entries.values().map(|entry| &entry.record.listed);
        let decided = decided.filter(|listed| listed.attachment != Err(String::new()));
        Listing { containers: decided.cloned().collect(), faults, pods }
    }
}

impl Entry {
    fn new(record: Record, network: Network) -> Self {
        Self { record, network, sockets: None, script: String::new(), ended_at: None }
    }

    fn refuse(&mut self, reason: &str) {
        (self.sockets, self.record.listed.attachment) = (None, Err(reason.to_owned()));
    }

    fn end(&mut self) {
        (self.record.listed.phase, self.ended_at) = (Phase::Ended, Some(Instant::now()));
        self.delete_record();
    }

    /// The directory is in memory, so nothing is synced.
    fn save(&self) {
        let path = Path::new(RECORDS_DIR).join(&self.record.listed.container.id);
        let (bytes, new) =
            (serde_json::to_vec(&self.record).unwrap_or_default(), path.with_extension("new"));
        if let Err(error) = std::fs::write(&new, bytes).and_then(|()| std::fs::rename(&new, &path))
        {
            tracing::error!("cannot write {}: {error}", path.display());
        }
    }

    fn delete_record(&self) {
        let _absent =
            std::fs::remove_file(Path::new(RECORDS_DIR).join(&self.record.listed.container.id));
    }
}

/// A restarted container has another namespace. That of an entry stays open, so its number is not reused.
fn key_of(container: &Container, inode: u64) -> String {
    format!("{}.{inode}", container.id)
}

/// Returns the cgroup of the process whose `network` is given as `/proc/PID/ns/net`.
fn cgroup_of(network: &Path) -> Result<String, String> {
    let file = network.ancestors().nth(2).map(|process| process.join("cgroup"));
    let text = file.and_then(|file| std::fs::read_to_string(file).ok()).unwrap_or_default();
    let path = text.lines().find_map(|line| line.strip_prefix("0::")).filter(|path| *path != "/");
    let missing = || "on the host's network it needs a cgroup v2 of its own".to_owned();
    // An init system inside moves itself into a cgroup below the container's.
    path.map(|path| path.trim_end_matches("/init.scope").to_owned()).ok_or_else(missing)
}
