//! The containers that claim a service. State kind: *derived*, from records that last until a reboot.
//!
//! A container whose claim is no longer granted loses its listeners and keeps its rules, so it is cut
//! off and never open. A new helper takes over the listeners that systemd has stored.

mod kept_networks;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use kept_networks::KeptNetworks;
use mesh_core::catalog::ContainerPlatform;
use mesh_core::limits::INSTANCES_PER_NODE_MAX;
use mesh_core::name::InstanceId;
use mesh_core::remedy;
use mesh_net::files::read_bounded;
use mesh_sys::sync::Unpoisoned;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::fd_store::{self, Stored};
use super::grants::Grants;
use super::network::{ContainerSockets, Network, inode_at};
use super::probers;
use super::reconcile::{ImageCheck, Observed, Record};
use crate::containers::claim::Claim;
use crate::containers::engine::SIGKILL;
use crate::containers::grant::{Grant, Ungranted, grant_path};
use crate::containers::neighbors::Neighbors;
use crate::containers::protocol::{
    Attachment, Container, GUEST_REFUSAL, Listing, MESSAGE_BYTES_MAX, Phase, PodSource,
    RECORDS_DIR, is_valid_id,
};
use crate::containers::rules::{self, AgentAddresses, ContainerRules, HoldAction};

/// How long a container stays listed after it has ended.
const LINGER: Duration = Duration::from_secs(2);
const RECORD_BYTES_MAX: u64 = 2 << 20;
/// The file beside the records that has the agent's neighbors. No ID begins with a dot.
const NEIGHBORS_FILE: &str = ".neighbors";

pub(super) struct ContainerTable {
    services_dir: PathBuf,
    host: Network,
    pub(super) hold_action: HoldAction,
    state: Mutex<TableState>,
    /// Held while rules are loaded. It has the host's script for the kubelet.
    loading: tokio::sync::Mutex<String>,
    listing: watch::Sender<Listing>,
    neighbors_changed: Notify,
}

#[derive(Default)]
struct TableState {
    /// By key.
    entries: BTreeMap<String, Entry>,
    grants: Grants,
    agent: AgentAddresses,
    host_addresses: BTreeSet<IpAddr>,
    faults: BTreeMap<String, (String, String)>,
    neighbors: Arc<Neighbors>,
    kept: KeptNetworks,
    /// The names of the listeners in systemd's store.
    stored_sockets: BTreeSet<String>,
}

struct Entry {
    record: Record,
    network: Network,
    sockets: Option<ContainerSockets>,
    /// The rules that this process has loaded.
    script: String,
    /// The neighbors that those redirect.
    neighbors: Arc<Neighbors>,
    /// Whether it has been attached or refused, and whether that was by the current settings.
    is_decided: bool,
    is_reviewed: bool,
    ended_at: Option<Instant>,
}

/// A change to the table of a container.
struct RulesUpdate {
    network: Network,
    /// What `nft` must run, and what the table then has.
    commands: String,
    script: String,
    neighbors: Arc<Neighbors>,
}

impl ContainerTable {
    /// Starts from the records of the previous helper, and what that has `stored`. The first review
    /// loads their rules.
    pub(super) async fn restore(
        services_dir: &Path, agent: AgentAddresses, mut stored: Stored,
    ) -> Result<Self, String> {
        let host = Network::of_host()
            .map_err(|error| format!("cannot open the host's network: {error}"))?;
        crate::identity::private_dir(Path::new(RECORDS_DIR))
            .map_err(|error| format!("cannot create {RECORDS_DIR}: {error}"))?;
        let (grants, kept) =
            (Grants::read(services_dir), KeptNetworks::restore(&host, &mut stored));
        let stored_sockets = stored.keys().cloned().collect();
        let mut state = TableState { grants, agent, kept, stored_sockets, ..TableState::default() };
        for path in
            std::fs::read_dir(RECORDS_DIR).into_iter().flatten().flatten().map(|it| it.path())
        {
            if path.ends_with(NEIGHBORS_FILE) {
                // If it is lost, the agent sees that in the listing and sends it again.
                let bytes = read_bounded(&path, MESSAGE_BYTES_MAX).unwrap_or_default();
                state.neighbors = Arc::new(serde_json::from_slice(&bytes).unwrap_or_default());
                continue;
            }
            let bytes = read_bounded(&path, RECORD_BYTES_MAX).unwrap_or_default();
            let record = serde_json::from_slice(&bytes).ok();
            if !record.is_some_and(|record| state.restore(&host, record, &mut stored)) {
                let _absent = std::fs::remove_file(path);
            }
        }
        let keys = Vec::from_iter(state.entries.keys().cloned());
        let (services_dir, state) = (services_dir.to_owned(), Mutex::new(state));
        let has_queue = host.run("nft", &["-c", "-f", "-"], &rules::queue_check()).await.is_ok();
        let table = Self {
            services_dir,
            host,
            hold_action: if has_queue { HoldAction::Queue } else { HoldAction::Mark },
            state,
            loading: Default::default(),
            listing: Default::default(),
            neighbors_changed: Notify::new(),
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

    /// Returns whether the network of `container` is that of an earlier run, or is otherwise known.
    pub(super) fn knows_network_of(&self, container: &Container) -> bool {
        inode_at(&container.network).is_some_and(|inode| self.lock().network(inode).is_some())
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

    /// Records the `check` of the image of the container `id`, and attaches or refuses that.
    pub(super) async fn judge_image(&self, id: &str, check: ImageCheck) {
        let _loading = self.loading.lock().await;
        let key = self.lock().running(id).map(|entry| {
            entry.record.note_image(check);
            entry.record.listed.key.clone()
        });
        if let Some(key) = key {
            let _listed_with_its_error = self.load(&key).await;
        }
    }

    /// Returns the record of the running container `id`.
    pub(super) fn record(&self, id: &str) -> Option<Record> {
        self.lock().running(id).map(|entry| entry.record.clone())
    }

    /// Returns the IDs of the containers of `platform`.
    pub(super) fn ids(&self, platform: ContainerPlatform) -> Vec<String> {
        let state = self.lock();
        let all = state.entries.values().map(|entry| &entry.record.listed.container);
        all.filter(|one| one.platform == platform).map(|one| one.id.clone()).collect()
    }

    /// Records what the engine says of a container.
    pub(super) fn update(&self, observed: &Observed) {
        self.change(|state| {
            let Some(entry) = state.running(&observed.container.id) else { return };
            // Its rules depend on the published ports.
            entry.is_reviewed &=
                entry.record.listed.container.published == observed.container.published;
            entry.record.update(observed);
            entry.save();
        });
    }

    pub(super) fn neighbors(&self) -> Arc<Neighbors> {
        self.lock().neighbors.clone()
    }

    pub(super) fn set_neighbors(&self, neighbors: Neighbors) {
        save(NEIGHBORS_FILE, &neighbors);
        self.change(|state| state.neighbors = Arc::new(neighbors));
        self.neighbors_changed.notify_one();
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
            self.lock().kept.remove(entry.network.inode);
            if entry.network.inode != self.host.inode {
                let _ended = entry.network.remove_rules().await;
            }
        }
        self.admit_kubelet(&mut kubelet_script, false).await;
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

    /// Reads the grants and the agent's settings. If they differ, all containers are reviewed.
    fn read_settings(&self) {
        let grants = Grants::read(&self.services_dir);
        let agent = super::agent_config().ok().map(|config| AgentAddresses::of(&config));
        let mut state = self.lock();
        let agent = agent.unwrap_or_else(|| state.agent.clone());
        if grants.by_platform.keys().any(|platform| platform.uses_cni()) {
            state.set_host_addresses(probers::host_addresses());
        }
        if (&state.grants, &state.agent) == (&grants, &agent) {
            return;
        }
        (state.grants, state.agent) = (grants, agent);
        state.entries.values_mut().for_each(|entry| entry.is_reviewed = false);
        drop(state);
        self.change(|_| {});
    }

    /// Adds this run of `container` unless it is known, and returns its key.
    pub(super) fn insert(&self, container: Container, is_hooked: bool) -> Result<String, String> {
        if !is_valid_id(&container.id) {
            return Err("its ID is invalid".to_owned());
        }
        let network = self
            .host
            .open(&container.network)
            .map_err(|error| format!("cannot open its network: {error}"))?;
        let (mut record, mut state) =
            (Record::new(container, network.inode, is_hooked), self.lock());
        // Podman restarts a container in the same network, whose queue an earlier session may have.
        let network = state.network(network.inode).cloned().unwrap_or(network);
        let (key, container) = (record.listed.key.clone(), &record.listed.container);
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
        if network.inode != self.host.inode && !container.platform.uses_cni() {
            record.listed.interfaces = network.addresses();
        }
        state.entries.insert(key.clone(), Entry::new(record, network));
        Ok(key)
    }

    /// Brings the container `key` in line with its claim and the grants. The caller holds `loading`.
    async fn load(&self, key: &str) -> Result<(), String> {
        let result = loop {
            let prepared = self.prepare(&mut self.lock(), key);
            let Ok(Some(update)) = prepared else { break prepared.map(drop) };
            let result = update.network.load(&update.commands).await;
            let mut state = self.lock();
            let Some(entry) = state.entries.get_mut(key) else { break result };
            match result {
                Ok(()) => {
                    (entry.script, entry.neighbors) = (update.script, update.neighbors);
                    // From now on, direct connections are counted.
                    entry.record.listed.direct.get_or_insert_default();
                }
                // Only its neighbors were to change, but another program has changed the table.
                Err(_) if std::mem::take(&mut entry.script) == update.script => continue,
                Err(_) => {}
            }
            break result;
        };
        if result.is_err() {
            self.close_ungranted(key).await;
        }
        self.change(|state| {
            let Some(entry) = state.entries.get_mut(key).filter(|entry| entry.ended_at.is_none())
            else {
                return;
            };
            result.iter().for_each(|()| entry.is_reviewed = true);
            result.as_ref().err().into_iter().for_each(|error| entry.refuse(error));
            entry.is_decided = true;
            entry.save();
        });
        result
    }

    /// Closes the ports that the container `key` had opened before its grant forbade that.
    async fn close_ungranted(&self, key: &str) {
        let script = rules::closing();
        let network = {
            let mut state = self.lock();
            let ungranted = state.entries.get(key).map(|entry| state.ungranted(entry));
            let is_due =
                ungranted.iter().flatten().any(|it| it.is_refused && it.label != "export_key");
            let entry = state.entries.get_mut(key).filter(|it| is_due && it.script != script);
            let entry = entry.filter(|it| it.is_decided && it.network.inode != self.host.inode);
            let Some(entry) = entry else { return };
            entry.script.clone_from(&script);
            entry.network.clone()
        };
        if let Err(error) = network.load(&script).await {
            tracing::error!("cannot close the ports of a container: {error}");
        }
    }

    /// Decides on the claim of `key`, and opens its sockets. Returns the rules, if they must be loaded.
    fn prepare(&self, state: &mut TableState, key: &str) -> Result<Option<RulesUpdate>, String> {
        let judged = self.judge(state, key);
        let TableState { entries, agent, host_addresses, neighbors, kept, .. } = state;
        let entry = entries.get_mut(key).ok_or("the container has ended")?;
        let (claim, grant) = judged.inspect_err(|error| entry.refuse(error))?;
        let Record { listed, proof, .. } = &mut entry.record;
        if entry.network.inode == self.host.inode {
            listed.attachment = Ok(Attachment::Cgroup(cgroup_of(&listed.container.network)?));
            return Ok(None);
        }
        let sockets = match &mut entry.sockets {
            Some(sockets) => sockets,
            none => {
                let sockets = none.insert(entry.network.listen(|port| claim.listens_on(port))?);
                listed.attachment = Ok(Attachment::Listeners(mesh_net::clock::now().0));
                kept.insert(&entry.network, &listed.container);
                sockets
            }
        };
        let script = ContainerRules {
            claim: &claim,
            grant: &grant,
            agent,
            ports: &sockets.ports,
            published: &listed.container.published,
            first_ephemeral: entry.network.first_ephemeral_port(),
            kubelet: &probers::sources(host_addresses, &listed.container.addresses),
            proof: *proof,
            is_isolated: listed.platform() == ContainerPlatform::Docker,
            hold: self.hold_action,
        }
        .script();
        let commands = if script == entry.script {
            rules::neighbor_changes(&entry.neighbors.redirected, &neighbors.redirected)
        } else {
            script.clone() + &rules::neighbor_changes(&BTreeSet::new(), &neighbors.redirected)
        };
        let (network, neighbors) = (entry.network.clone(), neighbors.clone());
        if commands.is_empty() {
            entry.neighbors = neighbors;
            return Ok(None);
        }
        Ok(Some(RulesUpdate { network, commands, script, neighbors }))
    }

    /// Returns the claim of `key` and its grant, or why it is refused.
    fn judge(&self, state: &TableState, key: &str) -> Result<(Claim, Grant), String> {
        let Entry { record, network, .. } =
            state.entries.get(key).ok_or("the container has ended")?;
        let container @ Container { platform, .. } = &record.listed.container;
        record.image_refusal().map_or(Ok(()), Err)?;
        let is_on_host = network.inode == self.host.inode;
        if record.is_unhooked_guest && !is_on_host {
            return Err(GUEST_REFUSAL.to_owned());
        }
        let claim = Claim::of(container, is_on_host)?;
        let grant = state.grants.by_platform.get(platform);
        let grant = grant
            .ok_or_else(|| format!("run `mesh agent containers install {platform}` on its host"))?;
        let (service, path) =
            (&claim.instance.file.service, grant_path(&self.services_dir, *platform));
        if !grant.allows(container, service) {
            return Err(format!("{} does not let it claim the service {service}", path.display()));
        }
        let mut ungranted = grant.ungranted(container, service).into_iter();
        if let Some(Ungranted { label, key, .. }) = ungranted.find(|it| it.is_refused) {
            let path = path.display();
            return Err(format!("mesh.{label} needs {service} in the list {key} in {path}"));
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

    fn lock(&self) -> MutexGuard<'_, TableState> {
        self.state.lock().unpoisoned()
    }

    /// Runs `change`, and publishes the result.
    fn change<T>(&self, change: impl FnOnce(&mut TableState) -> T) -> T {
        let mut state = self.lock();
        let (result, listing) = (change(&mut state), state.listing());
        state.store_sockets();
        self.listing.send_if_modified(|current| std::mem::replace(current, listing) != *current);
        result
    }
}

impl TableState {
    /// Adds the container of `record`, and returns whether that still runs.
    fn restore(&mut self, host: &Network, record: Record, stored: &mut Stored) -> bool {
        let container = &record.listed.container;
        let open = |path: &Path| host.open(path).ok().filter(|it| it.inode == record.inode);
        let Some(network) = open(&container.network) else {
            // systemd stores nothing while the helper is stopped.
            if let Some(network) = container.user_network.as_deref().and_then(open) {
                self.kept.insert(&network, container);
            }
            return false;
        };
        let sockets = record.sockets_name().and_then(|name| stored.remove(&name));
        let sockets = sockets.and_then(ContainerSockets::restore);
        let entry = Entry { is_decided: true, sockets, ..Entry::new(record, network) };
        self.entries.insert(entry.record.listed.key.clone(), entry);
        true
    }

    /// Makes systemd hold the open listeners, so that they stay open without a helper or an agent.
    fn store_sockets(&mut self) {
        let open = self.entries.values();
        let open = BTreeMap::from_iter(
            open.flat_map(|it| it.record.sockets_name().zip(it.sockets.as_ref())),
        );
        for name in self.stored_sockets.extract_if(.., |name| !open.contains_key(name)) {
            fd_store::remove(&name);
        }
        for (name, sockets) in open {
            if self.stored_sockets.insert(name.clone()) {
                sockets.fds.iter().for_each(|fd| fd_store::add(&name, fd.as_fd()));
            }
        }
    }

    /// The next review loads the rules that depend on them.
    fn set_host_addresses(&mut self, addresses: BTreeSet<IpAddr>) {
        if std::mem::replace(&mut self.host_addresses, addresses) != self.host_addresses {
            let all = self.entries.values_mut();
            all.filter(|entry| entry.record.listed.platform().uses_cni())
                .for_each(|entry| entry.is_reviewed = false);
        }
    }

    /// Returns the network `inode`, if a container has it or had it a moment ago.
    fn network(&self, inode: u64) -> Option<&Network> {
        let mut all = self.entries.values().map(|entry| &entry.network);
        all.find(|network| network.inode == inode).or_else(|| self.kept.get(inode))
    }

    fn running(&mut self, id: &str) -> Option<&mut Entry> {
        self.entries
            .values_mut()
            .find(|entry| entry.record.listed.container.id == id && entry.ended_at.is_none())
    }

    fn ungranted(&self, entry: &Entry) -> Vec<Ungranted> {
        let listed = &entry.record.listed;
        let claim = self.grants.by_platform.get(&listed.platform()).zip(listed.service());
        claim
            .map(|(grant, service)| grant.ungranted(&listed.container, &service))
            .unwrap_or_default()
    }

    fn listing(&self) -> Listing {
        let Grants { by_platform, errors } = &self.grants;
        let mut faults = self.faults.clone();
        for (path, error) in errors {
            let (path, fix) =
                (path.display().to_string(), "correct the file; its last valid contents apply");
            faults.insert(path.clone(), (format!("{path}: {error}"), fix.to_owned()));
        }
        // Setting a key cuts off the services that it does not list, so its remedy names them all.
        let mut ungranted = BTreeMap::<_, BTreeMap<_, _>>::new();
        for entry in self.entries.values().filter(|entry| entry.is_decided) {
            let listed = &entry.record.listed;
            let Some(service) = listed.service().filter(|_| listed.attachment.is_ok()) else {
                continue;
            };
            for Ungranted { label, key, .. } in self.ungranted(entry) {
                let labels = ungranted.entry((listed.platform(), key)).or_default();
                labels.insert(service.to_string(), label);
            }
        }
        for ((platform, key), labels) in ungranted {
            let all = Vec::from_iter(labels.keys().map(String::as_str)).join(", ");
            for (service, label) in labels {
                let message = format!("{service} has the label mesh.{label} without a grant");
                let fix = remedy::grant_label(key, &all, platform).into();
                faults.insert(format!("{service} {key}"), (message, fix));
            }
        }
        let pods = by_platform.get(&ContainerPlatform::Kubernetes).and_then(|grant| {
            let host = || rustix::system::uname().nodename().to_string_lossy().to_lowercase();
            Some(PodSource {
                source: grant.source.clone()?,
                node: grant.node.clone().unwrap_or_else(host),
            })
        });
        let decided = self.entries.values().filter(|entry| entry.is_decided);
        let containers = decided.map(|entry| entry.record.listed.clone()).collect();
        Listing { containers, faults, pods, neighbors: Some(self.neighbors.digest) }
    }
}

impl Entry {
    fn new(record: Record, network: Network) -> Self {
        Self {
            record,
            network,
            sockets: None,
            script: String::new(),
            neighbors: Arc::default(),
            is_decided: false,
            is_reviewed: false,
            ended_at: None,
        }
    }

    fn refuse(&mut self, reason: &str) {
        (self.sockets, self.record.listed.attachment) = (None, Err(reason.to_owned()));
    }

    fn end(&mut self) {
        (self.record.listed.phase, self.ended_at) = (Phase::Ended, Some(Instant::now()));
        self.delete_record();
    }

    fn save(&self) {
        save(&self.record.listed.container.id, &self.record);
    }

    fn delete_record(&self) {
        let _absent =
            std::fs::remove_file(Path::new(RECORDS_DIR).join(&self.record.listed.container.id));
    }
}

/// The directory is in memory, so nothing is synced.
fn save(name: &str, value: &impl Serialize) {
    let (path, new) = (Path::new(RECORDS_DIR).join(name), Path::new(RECORDS_DIR).join(".new"));
    let bytes = serde_json::to_vec(value).unwrap_or_default();
    if let Err(error) = std::fs::write(&new, bytes).and_then(|()| std::fs::rename(&new, &path)) {
        tracing::error!("cannot write {}: {error}", path.display());
    }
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
