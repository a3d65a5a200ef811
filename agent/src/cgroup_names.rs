//! Remembers the path of each cgroup, because a short job's is gone before its calls are read.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};
use std::{fs, io};

use mesh_core::intercept::SynTable;
use mesh_sys::sync::Unpoisoned;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

/// The directory in which nft looks for the path of a cgroup.
pub(crate) const LISTED_ROOT: &str = "/sys/fs/cgroup";

/// The cgroups that were created during the boot, each as a line with its ID and its directory.
pub(crate) const BOOT_LOG: &str = "/run/mesh-boot-observer/cgroups";

const CGROUPS_MAX: usize = 16_384;

/// How often the whole tree is read, in case events were lost.
const WALK_INTERVAL: Duration = Duration::from_secs(60);

/// Longer than the kernel keeps a record of a connection.
const KEPT_FOR: Duration = Duration::from_secs(200);

/// The cgroups that exist or have just existed. State kind: *ephemeral*.
#[derive(Debug)]
pub(crate) struct CgroupNames {
    root: PathBuf,
    inotify: OwnedFd,
    /// By ID.
    known: Mutex<BTreeMap<u64, Cgroup>>,
    log: OnceLock<File>,
}

#[derive(Debug)]
struct Cgroup {
    directory: PathBuf,
    watch: Option<i32>,
    seen_at: Instant,
    /// Whether it was created after the first walk.
    is_new: bool,
}

impl CgroupNames {
    /// Follows the tree at `root` on a thread, which ends after the result is dropped. Each new
    /// cgroup is written to `log`.
    pub(crate) fn follow(root: &Path, log: Option<File>) -> io::Result<Arc<Self>> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let (known, no_log) = (Mutex::default(), OnceLock::new());
        let names = Arc::new(Self { root: root.to_owned(), inotify, known, log: no_log });
        names.add_tree(root);
        names.known.lock().unpoisoned().values_mut().for_each(|cgroup| cgroup.is_new = false);
        let _set = log.map(|log| names.log.set(log));
        let (weak, mut walked_at) = (Arc::downgrade(&names), Instant::now());
        std::thread::Builder::new().name("cgroup-names".to_owned()).spawn(move || {
            while let Some(names) = weak.upgrade() {
                names.add_created();
                if walked_at.elapsed() >= WALK_INTERVAL {
                    names.add_tree(&names.root);
                    names.forget_old();
                    walked_at = Instant::now();
                }
            }
        })?;
        Ok(names)
    }

    /// Adds the cgroups that were created during the boot, before this process began.
    pub(crate) fn add_boot_log(&self) {
        let text = fs::read_to_string(BOOT_LOG).unwrap_or_default();
        let mut known = self.known.lock().unpoisoned();
        for (id, directory) in text.lines().filter_map(|line| line.split_once(' ')) {
            let Some(id) = id.parse().ok().filter(|_| known.len() < CGROUPS_MAX) else { continue };
            let (directory, seen_at) = (directory.into(), Instant::now());
            let ended = Cgroup { directory, watch: None, seen_at, is_new: true };
            known.entry(id).or_insert(ended).is_new = true;
        }
    }

    /// Returns the path of the cgroup `id`, such as `/system.slice/web.service`.
    pub(crate) fn path_of(&self, id: u64) -> Option<String> {
        self.relative(&self.known.lock().unpoisoned().get(&id)?.directory)
    }

    /// Like `path_of`, for a cgroup as nft prints it.
    pub(crate) fn path_of_listed(&self, listed: &str) -> Option<String> {
        match listed.parse() {
            Ok(id) => self.path_of(id),
            Err(_) => self.relative(&Path::new(LISTED_ROOT).join(listed)),
        }
    }

    /// Returns whether the unit `name` has started since `follow` or during the boot, and runs or
    /// has just run.
    pub(crate) fn has_started(&self, name: &str) -> bool {
        let known = self.known.lock().unpoisoned();
        known.values().any(|cgroup| cgroup.is_new && cgroup.directory.ends_with(name))
    }

    fn relative(&self, directory: &Path) -> Option<String> {
        Some(format!("/{}", directory.strip_prefix(&self.root).ok()?.to_str()?))
    }

    /// Waits up to ten seconds for new cgroups, and adds them.
    fn add_created(&self) {
        let limit = Timespec { tv_sec: 10, tv_nsec: 0 };
        let _interrupted = poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], Some(&limit));
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            let known = self.known.lock().unpoisoned();
            let parent = known.values().find(|cgroup| cgroup.watch == Some(event.wd()));
            let name = event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()));
            let created = parent.zip(name).map(|(parent, name)| parent.directory.join(name));
            drop(known);
            created.iter().for_each(|directory| self.add_tree(directory));
        }
    }

    fn add_tree(&self, directory: &Path) {
        let Ok(id) = fs::metadata(directory).map(|found| found.ino()) else { return };
        let level = directory.components().count() - self.root.components().count();
        let mut known = self.known.lock().unpoisoned();
        if level > SynTable::CGROUP_LEVELS || known.len() >= CGROUPS_MAX && !known.contains_key(&id)
        {
            return;
        }
        let watch = inotify::add_watch(&self.inotify, directory, WatchFlags::CREATE).ok();
        let (is_new, seen_at) = (known.get(&id).is_none_or(|old| old.is_new), Instant::now());
        let cgroup = Cgroup { directory: directory.to_owned(), watch, seen_at, is_new };
        let is_first = known.insert(id, cgroup).is_none();
        drop(known);
        if let Some(mut log) = self.log.get().filter(|_| is_first) {
            // Without the line, adoption names the caller by its user.
            let _full = log.write_all(format!("{id} {}\n", directory.display()).as_bytes());
        }
        for child in fs::read_dir(directory).into_iter().flatten().flatten() {
            if child.file_type().is_ok_and(|kind| kind.is_dir()) {
                self.add_tree(&child.path());
            }
        }
    }

    /// The kernel keeps the watch of a removed cgroup.
    fn forget_old(&self) {
        let mut known = self.known.lock().unpoisoned();
        for (_, old) in known.extract_if(.., |_, cgroup| cgroup.seen_at.elapsed() > KEPT_FOR) {
            let _absent = old.watch.map(|watch| inotify::remove_watch(&self.inotify, watch));
        }
    }
}
