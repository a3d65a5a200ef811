//! Reads host files. A broken file keeps its last valid contents, and the other files still load.

mod edits;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_core::catalog::CONTAINER_STOPPING;
use mesh_core::consul::labels;
use mesh_core::hostfile::{self, CheckKind, InstanceDefinition, InstanceFile};
use mesh_core::limits::{INSTANCES_PER_NODE_MAX, POLICY_FILE_BYTES_MAX};
use mesh_core::name::{InstanceId, ServiceName};
use mesh_net::telemetry::Chain;
use tokio::sync::{oneshot, watch};

use self::edits::{Edit, Edits};
use super::check_names::rename_labels;
use super::conflicts::{find_conflict, take_listens, takes_listener};
use super::last_good::LastGoodFiles;
use super::maintenance::OutOfServiceStore;
use super::moved_listeners::find_blocked_move;
use super::ports::{PortClaims, reserved_addresses};
use super::registered::{in_container, owner, predates, resolve, takes_over, with_labels};
use super::renames::FormerNames;
use super::slots::SlotView;
use super::{AllowedServices, DeclaredInstance, Host, HostCommand, HostProblem, HostState};
use crate::registry::Exec;
use crate::registry::validate::{find_unread_files, precedence};

const FILES_MAX: usize = 1024;
const PROBLEMS_MAX: usize = 100;

/// How long an orphan stays on disk, in case its service file is only being replaced.
pub(super) const ORPHAN_KEPT: Duration = Duration::from_secs(300);

/// The agent connects to a socket with its own privileges, which also open its helpers' sockets.
const SOCKET_REFUSED: &str = "socket is allowed only in a file that only root can write, in a directory that only root can write";

const CONTAINER_REFUSED: &str = "only the agent sets container: give the container a label instead";

/// Stands for the file of the instances that containers have claimed.
const CONTAINERS: &str = "the labels of a container";

/// Reads the host's files and remembers the last valid contents of each.
#[derive(Debug)]
pub struct Loader {
    /// The administrator's directory.
    services_dir: PathBuf,
    /// The directory for declarations added over the socket.
    socket_dir: PathBuf,
    last_good: LastGoodFiles,
    out_of_service: OutOfServiceStore,
    former_names: FormerNames,
    loaded: BTreeMap<PathBuf, LoadedFile>,
    /// The registrations through Consul's API whose service or registrar nothing else declares, and since when.
    /// They are no instances, so the host stops receiving that service's certificate and secrets.
    orphans: BTreeMap<PathBuf, Instant>,
    /// What stands for the definitions that involve Consul's API, by file and name. A registration
    /// that has taken over an imported instance has nothing.
    resolved: BTreeMap<(PathBuf, InstanceId), Option<InstanceDefinition>>,
    /// Whether an edit waits for an address to become available, which no event announces.
    pub(super) is_waiting_for_port: bool,
    /// Decides which slots of the pools are instances.
    pub(crate) slots: watch::Receiver<SlotView>,
    pub(crate) allowed: watch::Receiver<AllowedServices>,
    /// The instances that containers have claimed.
    pub(crate) containers: watch::Receiver<Arc<Vec<InstanceDefinition>>>,
}

#[derive(Clone, Debug)]
struct LoadedFile {
    stamp: Option<FileStamp>,
    instances: Vec<InstanceDefinition>,
    exec: Exec,
    problems: Vec<HostProblem>,
}

/// File metadata that changes whenever the file does.
type FileStamp = (u64, u64, i64, i64, i64, i64, u32, u32);

/// The reply to a command, deferred until its effect is visible.
pub(super) enum DeferredReply {
    /// The result of adding or changing instances.
    Added(oneshot::Sender<Result<Vec<InstanceId>, String>>, Result<Vec<InstanceId>, String>),
    Removed(oneshot::Sender<Result<(), String>>, Result<(), String>),
}

impl DeferredReply {
    pub(super) fn send(self) {
        // The requester may be gone.
        match self {
            Self::Added(reply, result) => drop(reply.send(result)),
            Self::Removed(reply, result) => drop(reply.send(result)),
        }
    }
}

impl Loader {
    /// Creates a loader for `services_dir`, and for `data_dir/services`, which holds declarations
    /// added over the socket.
    pub fn new(services_dir: &Path, data_dir: &Path) -> Self {
        let socket_dir = data_dir.join("services");
        let (services_dir, last_good) = (services_dir.to_owned(), LastGoodFiles::new(data_dir));
        let out_of_service = OutOfServiceStore::open(data_dir);
        Self {
            services_dir,
            socket_dir,
            last_good,
            out_of_service,
            former_names: FormerNames::open(data_dir),
            allowed: watch::channel(AllowedServices::Any).1,
            loaded: BTreeMap::new(),
            orphans: BTreeMap::new(),
            resolved: BTreeMap::new(),
            is_waiting_for_port: false,
            slots: watch::channel(SlotView::default()).1,
            containers: watch::channel(Arc::default()).1,
        }
    }

    /// Sets the cgroup v2 mount point, which is used to detect that a drained unit has restarted.
    #[must_use]
    pub fn with_cgroups(mut self, root: Option<&Path>) -> Self {
        self.out_of_service.cgroup_root = root.map(Path::to_owned);
        self
    }

    /// Stops storing copies of the files, because another process has the data directory.
    pub(crate) fn stop_storing_copies(&mut self) {
        self.last_good.is_read_only = true;
    }

    /// Returns the directories to watch.
    pub fn dirs(&self) -> Vec<PathBuf> {
        vec![self.services_dir.clone(), self.socket_dir.clone()]
    }

    /// Reads the current declarations. Blocks on disk I/O.
    pub fn scan(&mut self) -> HostState {
        self.scan_host().to_state()
    }

    /// Like `scan`, with all keys of the instances.
    pub(crate) fn scan_host(&mut self) -> Host {
        let mut problems = Vec::new();
        let mut paths: Vec<PathBuf> = Vec::new();
        let mut deleted = Vec::new();
        for dir in self.dirs() {
            match list(&dir) {
                Ok(found) => {
                    if dir == self.services_dir {
                        self.follow_renames(&found);
                        deleted = self.last_known_files(&dir);
                        deleted.retain(|path| !found.contains(path));
                    }
                    paths.extend(found);
                }
                // Nothing has been added over the socket yet.
                Err(error) if error.kind() == io::ErrorKind::NotFound && dir == self.socket_dir => {
                }
                Err(error) => {
                    let message =
                        format!("cannot list: {error}; any files that it had still apply");
                    problems.push(problem(&dir, message));
                    paths.extend(self.last_known_files(&dir));
                }
            }
        }
        problems.extend(find_unread_files(&self.services_dir, &self.socket_dir));
        // The administrator's files win over those added over the socket.
        let socket_dir = self.socket_dir.clone();
        let rank = |path: &Path| path.starts_with(&socket_dir);
        paths.extend(deleted.iter().cloned());
        paths.sort_by(|a, b| (rank(a), precedence(a)).cmp(&(rank(b), precedence(b))));
        self.loaded.retain(|path, _| paths.contains(path));
        let present = paths.iter().filter(|path| !deleted.contains(path)).take(FILES_MAX);
        let mut edits =
            Edits::from_iter(present.filter_map(|path| Some((path.clone(), self.load(path)?))));
        edits.extend(deleted.iter().map(|path| (path.clone(), Edit::Deleted)));
        self.apply_edits(edits);
        paths.retain(|path| !deleted.contains(path) || self.loaded.contains_key(path));
        self.last_good.retain(&paths);
        if paths.len() > FILES_MAX {
            let message = format!("{} files, expected at most {FILES_MAX}", paths.len());
            problems.push(problem(&self.services_dir, message));
        }
        let instances = Vec::clone(&self.containers.borrow());
        let claimed =
            LoadedFile { stamp: None, instances, exec: Exec::Refused, problems: Vec::new() };
        self.loaded.insert(CONTAINERS.into(), claimed);
        paths.insert(paths.partition_point(|path| !rank(path)), CONTAINERS.into());
        self.update_orphans(Instant::now());
        paths.retain(|path| !self.orphans.contains_key(path));
        self.resolved = self.resolve_registrations(&paths);
        let mut host = self.convert(self.merge_files(&paths, problems));
        host.problems.extend(host.identity_problems(&crate::accounts::user_ids()));
        host.problems.extend(super::bridges::judge(&host).1);
        let overlaps =
            hostfile::pool_overlaps(self.loaded.values().flat_map(|file| &file.instances));
        host.problems.extend(
            overlaps
                .into_iter()
                .map(|(origin, message)| HostProblem { file: origin.file, message }),
        );
        host.problems.truncate(PROBLEMS_MAX);
        host
    }

    /// Joins the instances in `state`, the result of the latest scan, with their further keys.
    fn convert(&self, state: HostState) -> Host {
        let names = BTreeSet::from_iter(state.instances.keys().cloned());
        Host::new(state, |declared| {
            let definition = self.definition(declared);
            let mut keys = definition.map(|found| found.options.clone()).unwrap_or_default();
            keys.former_names = self.former_names.of(&declared.file.id).to_vec();
            keys.former_names.retain(|name| !names.contains(name));
            keys
        })
    }

    fn definition(&self, declared: &DeclaredInstance) -> Option<&InstanceDefinition> {
        self.definitions(&declared.source).find(|one| one.file.id == declared.file.id)
    }

    /// Returns the instances that the file `path` stands for.
    fn definitions(&self, path: &Path) -> impl Iterator<Item = &InstanceDefinition> + use<'_> {
        let (all, path) = (self.loaded.get(path), path.to_owned());
        all.into_iter().flat_map(|loaded| &loaded.instances).filter_map(move |one| {
            let is_involved = one.options.attributes.consul.is_some() || is_registration(one);
            let resolved =
                is_involved.then(|| self.resolved.get(&(path.clone(), one.file.id.clone())));
            resolved.flatten().map_or(Some(one), Option::as_ref)
        })
    }

    fn resolve_registrations(
        &self, paths: &[PathBuf],
    ) -> BTreeMap<(PathBuf, InstanceId), Option<InstanceDefinition>> {
        let files = paths.iter().filter_map(|path| Some((path, self.loaded.get(path)?)));
        let all =
            files.flat_map(|(path, loaded)| loaded.instances.iter().map(move |it| (path, it)));
        let (registrations, mut imported): (Vec<_>, Vec<_>) =
            all.partition(|(path, one)| path.starts_with(&self.socket_dir) && is_registration(one));
        imported.retain(|(_, one)| one.options.attributes.consul.is_some());
        let key = |path: &Path, one: &InstanceDefinition| (path.to_owned(), one.file.id.clone());
        let labeled = imported.iter().map(|(path, one)| (key(path, one), Some(with_labels(one))));
        let mut resolved: BTreeMap<_, _> = labeled.collect();
        for (path, own) in registrations {
            let is_ended = own.options.attributes.consul.as_ref().is_some_and(|it| it.deregistered);
            let alone = match imported.iter().find(|(_, one)| takes_over(own, one)) {
                Some((_, other)) if predates(own, other) => None,
                Some((other_path, other)) => {
                    resolved.insert(key(other_path, other), Some(resolve(own, Some(other))));
                    None
                }
                None => {
                    (!is_ended).then(|| in_container(resolve(own, None), self.container_of(own)))
                }
            };
            resolved.insert(key(path, own), alone);
        }
        resolved
    }

    /// Returns the instance of the container that has made `registration`, while that runs.
    fn container_of(&self, registration: &InstanceDefinition) -> Option<&InstanceDefinition> {
        let key = registration.options.network()?;
        let mut all = self.loaded.get(Path::new(CONTAINERS))?.instances.iter();
        all.find(|one| {
            one.options.network() == Some(key) && one.file.service == *owner(registration)
        })
    }

    /// Returns the files that were in `dir` when it was last listed successfully. Right after
    /// startup, this uses the previous process's copies.
    fn last_known_files(&self, dir: &Path) -> Vec<PathBuf> {
        let loaded: Vec<PathBuf> =
            self.loaded.keys().filter(|path| path.parent() == Some(dir)).cloned().collect();
        if loaded.is_empty() && dir == self.services_dir {
            self.last_good.paths(dir)
        } else {
            loaded
        }
    }

    /// Lets a file that has a new name among `paths` keep its last valid contents.
    fn follow_renames(&self, paths: &[PathBuf]) {
        for (old, loaded) in &self.loaded {
            let Some((inode, size, seconds, nanos, ..)) = loaded.stamp else { continue };
            if !old.starts_with(&self.services_dir) || paths.contains(old) {
                continue;
            }
            let is_same = |meta: fs::Metadata| {
                (meta.ino(), meta.size(), meta.mtime(), meta.mtime_nsec())
                    == (inode, size, seconds, nanos)
            };
            let mut added = paths.iter().filter(|new| !self.loaded.contains_key(*new));
            if let Some(new) = added.find(|new| fs::metadata(new).is_ok_and(is_same)) {
                self.last_good.copy(old, new);
            }
        }
    }

    /// Loads `path`, unless it is an edit, which the caller must accept or reject.
    fn load(&mut self, path: &Path) -> Option<Edit> {
        let (stamp, exec, bytes) = match read(path, self.loaded.get(path).and_then(|old| old.stamp))
        {
            Ok(read) => read?,
            Err(error) => {
                self.reject(path, None, vec![problem(path, format!("cannot read: {error}"))]);
                return None;
            }
        };
        match parse(path, &bytes, || self.last_valid(path)) {
            Ok(instances) => {
                let contents =
                    LoadedFile { stamp: Some(stamp), instances, exec, problems: Vec::new() };
                if path.parent() == Some(&self.services_dir) {
                    if !self.last_good.has(path, &bytes) {
                        return Some(Edit::Written { bytes, contents });
                    }
                    // Another process of a hot restart may have applied it first.
                    self.former_names.reload();
                }
                self.accept(path, &bytes, contents);
            }
            Err(problems) => self.reject(path, Some(stamp), problems),
        }
        None
    }

    fn accept(&mut self, path: &Path, bytes: &[u8], contents: LoadedFile) {
        if path.starts_with(&self.services_dir) {
            let has_commands =
                contents.instances.iter().any(|InstanceDefinition { file, options }| {
                    runs_commands(file) || options.pool.is_some() || options.socket.is_some()
                });
            self.last_good.put(path, bytes, has_commands && contents.exec == Exec::Allowed);
        }
        self.loaded.insert(path.to_owned(), contents);
    }

    /// Keeps the last valid contents of `path`, with the privileges that they were read with.
    fn reject(&mut self, path: &Path, stamp: Option<FileStamp>, problems: Vec<HostProblem>) {
        let exec = self.loaded.get(path).map_or_else(|| self.last_good.exec(path), |old| old.exec);
        let instances = self.last_valid(path);
        self.loaded.insert(path.to_owned(), LoadedFile { stamp, instances, exec, problems });
    }

    fn last_valid(&self, path: &Path) -> Vec<InstanceDefinition> {
        match self.loaded.get(path) {
            Some(loaded) => loaded.instances.clone(),
            None if path.starts_with(&self.services_dir) => {
                self.last_good.get(path).unwrap_or_default()
            }
            None => Vec::new(),
        }
    }

    /// Finds the orphans among the loaded files, and deletes those that have lasted.
    pub(super) fn update_orphans(&mut self, now: Instant) {
        let mut declared: BTreeSet<&ServiceName> = BTreeSet::new();
        let mut registered = Vec::new();
        for (path, loaded) in &self.loaded {
            for one in &loaded.instances {
                if path.starts_with(&self.socket_dir) && is_registration(one) {
                    let has_ended =
                        one.options.network().is_some() && self.container_of(one).is_none();
                    registered.push((path, owner(one), has_ended));
                } else {
                    declared.insert(&one.file.service);
                }
            }
        }
        // A file that cannot be read may declare any service.
        let is_certain = self.loaded.values().all(|loaded| loaded.problems.is_empty());
        let before = std::mem::take(&mut self.orphans);
        for (path, service, has_ended) in registered {
            if declared.contains(service) && !has_ended {
                continue;
            }
            let since = before.get(path).copied().unwrap_or(now);
            if is_certain && now.duration_since(since) >= ORPHAN_KEPT {
                let error = fs::remove_file(path).err().map(tracing::field::display);
                tracing::info!(file = %path.display(), %service, error, "deleting a registration whose service is no longer declared");
            }
            self.orphans.insert(path.clone(), since);
        }
    }

    /// Merges all files. On a conflict, the first file wins.
    fn merge_files(&self, paths: &[PathBuf], problems: Vec<HostProblem>) -> HostState {
        let mut state = HostState { problems, ..HostState::default() };
        let mut listens = reserved_addresses(self.loaded.values().flat_map(|file| &file.instances));
        let mut ports = PortClaims::default();
        let slots = self.slots.borrow().clone();
        for (path, loaded) in paths.iter().filter_map(|path| Some((path, self.loaded.get(path)?))) {
            state.problems.extend(loaded.problems.iter().cloned());
            for definition @ InstanceDefinition { file, options } in self.definitions(path) {
                if slots.is_stopped(definition) {
                    continue;
                }
                if loaded.exec == Exec::Refused && definition.options.socket.is_some() {
                    state
                        .problems
                        .push(problem(path, format!("instance.{}: {SOCKET_REFUSED}", file.id)));
                    continue;
                }
                if options.network().is_some() && options.attributes.container.is_none() {
                    let message = format!("instance.{}: {CONTAINER_REFUSED}", file.id);
                    state.problems.push(problem(path, message));
                    continue;
                }
                let port_conflict = || Some(problem(path, ports.claim(definition).err()?));
                if let Some(conflict) = find_conflict(&state, path, file).or_else(port_conflict) {
                    state.problems.push(conflict);
                    continue;
                }
                let mut file = file.clone();
                let outdated = slots.keep_origin(&mut file).map(|message| problem(path, message));
                let outdated = outdated.filter(|problem| !state.problems.contains(problem));
                state.problems.extend(outdated);
                rename_labels(&mut file);
                state.problems.extend(take_listens(&mut listens, path, &mut file));
                if loaded.exec == Exec::Refused && runs_commands(&file) {
                    let message =
                        format!("instance.{}: {}", file.id, crate::registry::EXEC_REFUSED);
                    state.problems.push(problem(path, message));
                }
                let (source, mut out_of_service) = (path.clone(), self.out_of_service.of(&file));
                if options.attributes.consul.as_ref().is_some_and(|consul| consul.deregistered) {
                    out_of_service.drained = Some("deregistered through Consul's API".to_owned());
                }
                if options.container.as_ref().is_some_and(|container| container.is_stopping) {
                    out_of_service.drained = Some(CONTAINER_STOPPING.to_owned());
                }
                let mut declared =
                    DeclaredInstance { source, exec: loaded.exec, out: out_of_service, file };
                state.problems.extend(slots.apply(definition, &mut declared));
                state.instances.insert(declared.file.id.clone(), Arc::new(declared));
            }
        }
        state
    }

    /// Applies `command` by writing or removing files in the data directory. Blocks on disk I/O.
    pub(super) fn execute(&mut self, command: HostCommand) -> DeferredReply {
        match command {
            HostCommand::Add { text, reply } => DeferredReply::Added(reply, self.add(&text)),
            HostCommand::Remove { instance, reply } => {
                DeferredReply::Removed(reply, self.remove(&instance))
            }
            HostCommand::Change { name, change, reply } => {
                let state = self.scan();
                DeferredReply::Added(reply, self.out_of_service.change(&state, &name, &change))
            }
        }
    }

    fn add(&mut self, text: &str) -> Result<Vec<InstanceId>, String> {
        let files = hostfile::parse_definitions("request", text).map_err(|diagnostics| {
            diagnostics.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        })?;
        if let Some(pool) = files.iter().find_map(|one| one.options.pool.as_ref()) {
            let dir = self.services_dir.display();
            return Err(format!(
                "pool.{} starts units, so root must declare it in a file in {dir}",
                pool.name
            ));
        }
        if let Some(one) = files.iter().find(|one| one.options.socket.is_some()) {
            return Err(format!("instance.{}: {SOCKET_REFUSED}", one.file.id));
        }
        if let Some(one) =
            files.iter().find(|one| one.options.network().is_some() && !is_registration(one))
        {
            return Err(format!("instance.{}: {CONTAINER_REFUSED}", one.file.id));
        }
        if files.is_empty() {
            return Err("request declares no instance, expected [instance.NAME]".to_owned());
        }
        let state = self.scan();
        for InstanceDefinition { file, .. } in &files {
            self.may_add(&state, file)?;
        }
        let active = state.instances.values().filter_map(|declared| self.definition(declared));
        let is_kept =
            |old: &&InstanceDefinition| files.iter().all(|new| new.file.id != old.file.id);
        let replaced = Vec::from_iter(active.clone().filter(|old| !is_kept(old)).cloned());
        let kept = active.filter(is_kept);
        let taken = |old| files.iter().find_map(|new| takes_listener(new, old));
        kept.clone().find_map(taken).map_or(Ok(()), Err)?;
        let mut ports = PortClaims::default();
        kept.chain(&files).try_for_each(|definition| ports.claim(definition))?;
        find_blocked_move(&replaced, &files, replaced.iter()).map_or(Ok(()), Err)?;
        let allowed = self.allowed.borrow().clone();
        let refusal = |old| files.iter().find_map(|new| allowed.find_refusal(old, new));
        replaced
            .iter()
            .filter(|old| !is_registration(old))
            .find_map(refusal)
            .map_or(Ok(()), Err)?;
        let new = files.iter().filter(|one| !state.instances.contains_key(&one.file.id)).count();
        if state.instances.len() + new > INSTANCES_PER_NODE_MAX {
            return Err(format!("a host can have at most {INSTANCES_PER_NODE_MAX} instances"));
        }
        fs::create_dir_all(&self.socket_dir).map_err(|error| self.cannot_write(&error))?;
        for definition @ InstanceDefinition { file, .. } in &files {
            let text = hostfile::print_definitions(std::slice::from_ref(definition));
            mesh_net::files::write_atomic(&self.socket_file(&file.id), text.as_bytes())
                .map_err(|error| format!("cannot save instance.{}: {}", file.id, Chain(&error)))?;
        }
        Ok(files.into_iter().map(|one| one.file.id).collect())
    }

    fn may_add(&self, state: &HostState, file: &InstanceFile) -> Result<(), String> {
        if runs_commands(file) {
            return Err(format!("instance.{}: {}", file.id, crate::registry::EXEC_REFUSED));
        }
        match state.instances.get(&file.id) {
            Some(existing) if existing.source != self.socket_file(&file.id) => {
                let source = existing.source.display();
                Err(format!("instance.{} is declared in {source}, expected a new name", file.id))
            }
            Some(_) | None => Ok(()),
        }
    }

    fn remove(&mut self, instance: &InstanceId) -> Result<(), String> {
        match fs::remove_file(self.socket_file(instance)) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let state = self.scan();
                Err(match state.instances.get(instance) {
                    Some(existing) => format!(
                        "instance.{instance} is declared in {}: remove it there",
                        existing.source.display()
                    ),
                    None => format!("instance.{instance} is not declared on this host"),
                })
            }
            Err(error) => Err(self.cannot_write(&error)),
        }
    }

    fn socket_file(&self, instance: &InstanceId) -> PathBuf {
        self.socket_dir.join(format!("socket-{instance}.toml"))
    }

    fn cannot_write(&self, error: &io::Error) -> String {
        format!("cannot write {}: {error}", self.socket_dir.display())
    }
}

fn is_registration(definition: &InstanceDefinition) -> bool {
    definition.file.meta.contains_key(labels::ID)
}

fn runs_commands(file: &InstanceFile) -> bool {
    file.checks.iter().any(|check| matches!(check.kind, CheckKind::Exec(_)))
}

/// Parses a host file. `before` returns its previous declarations.
///
/// A file that had declarations and is empty was probably truncated by an editor, a full disk or a
/// power loss, so that is an error.
fn parse(
    path: &Path, bytes: &[u8], before: impl Fn() -> Vec<InstanceDefinition>,
) -> Result<Vec<InstanceDefinition>, Vec<HostProblem>> {
    if bytes.trim_ascii().is_empty() && !before().is_empty() {
        let message = "is empty: to remove its instances, delete the file".to_owned();
        return Err(vec![problem(path, message)]);
    }
    let read = hostfile::parse_definitions_bytes(&path.display().to_string(), bytes);
    read.map_err(|diagnostics| diagnostics.iter().map(|d| problem(path, d.to_string())).collect())
}

/// Lists the host files in `dir`. Hidden files, which editors create, are skipped.
fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(".toml") && !name.starts_with('.') {
            paths.push(path);
        }
    }
    Ok(paths)
}

/// Returns a file's stamp, privileges and contents, or `None` if its stamp equals `old`.
fn read(path: &Path, old: Option<FileStamp>) -> io::Result<Option<(FileStamp, Exec, Vec<u8>)>> {
    let file = File::open(path)?;
    let meta = file.metadata()?;
    if !meta.is_file() {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
    }
    let stamp = (
        meta.ino(),
        meta.size(),
        meta.mtime(),
        meta.mtime_nsec(),
        meta.ctime(),
        meta.ctime_nsec(),
        meta.uid(),
        meta.mode(),
    );
    if old == Some(stamp) {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    // Read one byte over the limit, so that the parser detects an oversized file.
    file.take(POLICY_FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    let exec = if is_root_only(&meta) && path.parent().is_some_and(is_root_only_dir) {
        Exec::Allowed
    } else {
        Exec::Refused
    };
    Ok(Some((stamp, exec, bytes)))
}

fn is_root_only(meta: &fs::Metadata) -> bool {
    meta.uid() == 0 && meta.mode() & 0o022 == 0
}

fn is_root_only_dir(dir: &Path) -> bool {
    fs::metadata(dir).is_ok_and(|meta| is_root_only(&meta))
}

pub(super) fn problem(path: &Path, message: String) -> HostProblem {
    HostProblem { file: path.display().to_string(), message }
}
