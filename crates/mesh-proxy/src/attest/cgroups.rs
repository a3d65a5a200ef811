//! Maps a cgroup id to the systemd unit that contains it.
//!
//! A cgroup's id is the inode number of its directory (Linux 5.5 and later), so the index stats the
//! units that rules name and their descendants. Nothing else in the tree is visited.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{self, DirEntry};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mesh_core::unit::UnitPath;
use mesh_sys::sync::Unpoisoned;

use super::starts::UnitStarts;

/// How long after a unit has run unseen its last connections may still be accepted.
const UNSEEN_FOR: Duration = Duration::from_secs(2);
const UNIT_DIRECTORIES_MAX: usize = 4_096;
const CGROUPS_KNOWN_MAX: usize = 16_384;
const ELSEWHERE_MAX: usize = 4_096;
const WALK_COST_MIN: u32 = 16;
const MOUNTINFO_LEN_MAX: u64 = 4 << 20;

/// The result of looking up a cgroup in the index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CgroupLookup {
    At(Arc<str>),
    /// In none of the index's units.
    Elsewhere,
    /// The scan was skipped or incomplete because it hit a limit.
    Unresolved,
}

/// An ephemeral index of the cgroup ids in a set of units, filled on demand.
///
/// The kernel does not reuse an id until its 64-bit counter wraps, so cached results stay valid.
#[derive(Debug)]
pub(super) struct CgroupIndex {
    root: PathBuf,
    units: Vec<UnitPath>,
    /// `None` if the starts of units cannot be followed.
    starts: Option<Arc<UnitStarts>>,
    /// When a unit was last found to have run in a cgroup whose id is not known.
    unseen_at: Option<Instant>,
    paths: HashMap<u64, Arc<str>>,
    elsewhere: HashSet<u64>,
    budget: ScanBudget,
    /// The maximum number of directories visited per unit, so that one unit cannot crowd out the
    /// others.
    unit_max: usize,
}

impl CgroupIndex {
    /// An empty index of `units` under the cgroup2 mount at `root`.
    pub(super) fn new(root: PathBuf, mut units: Vec<UnitPath>, now: Instant) -> Self {
        units.sort();
        units.dedup();
        let budget = ScanBudget { tokens: ScanBudget::FULL, refilled_at: now };
        let (paths, elsewhere) = (HashMap::new(), HashSet::new());
        let directories = Vec::from_iter(units.iter().map(|unit| directory_of(&root, unit)));
        let starts = (!units.is_empty()).then(|| UnitStarts::new(&root, directories).ok());
        let (starts, unit_max) = (starts.flatten().map(Arc::new), UNIT_DIRECTORIES_MAX);
        Self { root, units, starts, unseen_at: None, paths, elsewhere, budget, unit_max }
    }

    /// Shares the index with a thread that records the units' cgroups as soon as they are created.
    pub(super) fn into_shared(mut self) -> Arc<Mutex<Self>> {
        // Those that run already may end before their first caller is looked up.
        self.refresh();
        let (starts, shared) = (self.starts.clone(), Arc::new(Mutex::new(self)));
        let weak = Arc::downgrade(&shared);
        let follow = |starts: Arc<UnitStarts>| {
            std::thread::Builder::new().name("unit starts".to_owned()).spawn(move || {
                loop {
                    starts.wait();
                    let Some(index) = weak.upgrade() else { return };
                    index.lock().unpoisoned().note_starts(Instant::now());
                }
            })
        };
        // Without the thread, lookups notice the starts, only later.
        drop(starts.map(follow));
        shared
    }

    /// Looks up the cgroup `id`, rescanning the units if it is unknown.
    ///
    /// The cgroup must exist before the call, because negative results are cached.
    pub(super) fn find(&mut self, id: u64, now: Instant) -> CgroupLookup {
        if let Some(path) = self.paths.get(&id) {
            return CgroupLookup::At(path.clone());
        }
        if self.units.is_empty() || self.elsewhere.contains(&id) {
            return CgroupLookup::Elsewhere;
        }
        self.note_starts(now);
        if let Some(path) = self.paths.get(&id) {
            return CgroupLookup::At(path.clone());
        }
        if !self.budget.allows(now) {
            return CgroupLookup::Unresolved;
        }
        let complete = self.refresh();
        match self.paths.get(&id) {
            Some(path) => CgroupLookup::At(path.clone()),
            None if complete => {
                if self.elsewhere.len() >= ELSEWHERE_MAX {
                    self.elsewhere.clear();
                }
                self.elsewhere.insert(id);
                CgroupLookup::Elsewhere
            }
            None => CgroupLookup::Unresolved,
        }
    }

    /// Like `find`, for a cgroup that may have been removed. It is unresolved if a unit may have run in it
    /// unseen.
    pub(super) fn find_if_seen(&mut self, id: u64, now: Instant) -> CgroupLookup {
        let was_seen = self.units.is_empty() || self.elsewhere.contains(&id);
        let found = self.find(id, now);
        let has_seen_all =
            self.starts.is_some() && self.unseen_at.is_none_or(|at| now > at + UNSEEN_FOR);
        if was_seen || found != CgroupLookup::Elsewhere || has_seen_all {
            return found;
        }
        let mut scan = CgroupScan { found: HashMap::new(), visited: 0, complete: true };
        scan.scan_tree(&self.root, "/", self.unit_max);
        self.budget.tokens -= i64::from(scan.visited);
        if scan.found.contains_key(&id) {
            return found;
        }
        self.elsewhere.remove(&id);
        CgroupLookup::Unresolved
    }

    /// Records the cgroups of the units that have started.
    fn note_starts(&mut self, now: Instant) {
        let Some(starts) = &self.starts else { return };
        let Ok(started) = starts.take() else {
            self.unseen_at = Some(now);
            return;
        };
        if self.paths.len() + started.len() > CGROUPS_KNOWN_MAX {
            self.paths.clear();
        }
        for directory in started {
            let unit = self.units.iter().find(|unit| directory_of(&self.root, unit) == directory);
            let found = fs::symlink_metadata(directory).ok().zip(unit);
            // An id that is known already is that of a later start.
            if found.is_none_or(|(it, unit)| {
                self.paths.insert(it.ino(), unit.as_str().into()).is_some()
            }) {
                self.unseen_at = Some(now);
            }
        }
    }

    /// Rescans the units' cgroups. Returns whether the scan was complete.
    fn refresh(&mut self) -> bool {
        let mut scan = CgroupScan { found: HashMap::new(), visited: 0, complete: true };
        for unit in &self.units {
            scan.scan_tree(&self.root, unit.as_str(), self.unit_max);
        }
        self.budget.tokens -= i64::from(scan.visited.max(WALK_COST_MIN));
        // The last connections of a job may be accepted after its cgroup is gone.
        if self.paths.len() + scan.found.len() > CGROUPS_KNOWN_MAX {
            self.paths.clear();
        }
        self.paths.extend(scan.found);
        scan.complete
    }
}

fn directory_of(root: &Path, unit: &UnitPath) -> PathBuf {
    root.join(unit.as_str().trim_start_matches('/'))
}

/// A token bucket of directory visits. It starts full.
///
/// Processes can create cgroups, so without this limit they could control how much time the agent
/// spends scanning.
#[derive(Debug)]
struct ScanBudget {
    tokens: i64,
    refilled_at: Instant,
}

impl ScanBudget {
    const FULL: i64 = 20_000;
    const PER_SECOND: i64 = 5_000;

    /// Returns whether a scan may start. An overdraft must be repaid before the next scan.
    fn allows(&mut self, now: Instant) -> bool {
        let millis = i64::try_from(now.saturating_duration_since(self.refilled_at).as_millis());
        let earned = millis.unwrap_or(i64::MAX).saturating_mul(Self::PER_SECOND) / 1_000;
        // Advance the clock only when tokens were earned, so that frequent calls do not lose
        // fractions.
        if earned > 0 {
            self.tokens = self.tokens.saturating_add(earned).min(Self::FULL);
            self.refilled_at = now;
        }
        self.tokens > 0
    }
}

struct CgroupScan {
    found: HashMap<u64, Arc<str>>,
    visited: u32,
    complete: bool,
}

impl CgroupScan {
    /// Visits the cgroup at the path `unit` and its descendants, breadth first.
    fn scan_tree(&mut self, root: &Path, unit: &str, mut remaining: usize) {
        let top = root.join(unit.trim_start_matches('/'));
        let device = match fs::symlink_metadata(&top) {
            Ok(meta) if meta.is_dir() => {
                self.record_cgroup(meta.ino(), unit);
                meta.dev()
            }
            Ok(_) => return,
            Err(error) => return self.record_error(&error),
        };
        let mut queue = VecDeque::from([(top, unit.to_owned())]);
        while let Some((directory, path)) = queue.pop_front() {
            let entries = match fs::read_dir(&directory) {
                Ok(entries) => entries,
                Err(error) => {
                    self.record_error(&error);
                    continue;
                }
            };
            for entry in entries {
                if remaining == 0 || self.found.len() >= CGROUPS_KNOWN_MAX {
                    self.complete = false;
                    return;
                }
                if let Some(child) = self.visit_child(entry, &path, device) {
                    remaining -= 1;
                    queue.push_back(child);
                }
            }
        }
    }

    /// Records `entry` if it is a child cgroup of `path`, and returns its directory and path for
    /// further scanning.
    fn visit_child(
        &mut self, entry: io::Result<DirEntry>, path: &str, device: u64,
    ) -> Option<(PathBuf, String)> {
        let found = entry.and_then(|entry| {
            // A cgroup has many control files, and `file_type` skips them without a stat.
            let meta = if entry.file_type()?.is_dir() { Some(entry.metadata()?) } else { None };
            Ok((entry, meta))
        });
        let (entry, meta) = match found {
            Ok((entry, Some(meta))) if meta.dev() == device => (entry, meta),
            Ok(_) => return None, // A file, or something mounted over a cgroup.
            Err(error) => {
                self.record_error(&error);
                return None;
            }
        };
        let name = entry.file_name();
        let Some(name) = name.to_str() else {
            self.complete = false; // systemd never uses non-UTF-8 names, but other programs may.
            return None;
        };
        let path = format!("{path}/{name}");
        self.record_cgroup(meta.ino(), &path);
        Some((entry.path(), path))
    }

    fn record_cgroup(&mut self, id: u64, path: &str) {
        self.visited = self.visited.saturating_add(1);
        self.found.insert(id, path.into());
    }

    /// Marks the scan as incomplete, unless the error is `NotFound`: a unit that is not running has
    /// no cgroup.
    fn record_error(&mut self, error: &io::Error) {
        self.complete &= matches!(error.kind(), io::ErrorKind::NotFound);
    }
}

/// Returns the mount point of the whole cgroup v2 tree, if there is one.
///
/// # Errors
/// Fails if the mount table cannot be read.
pub(super) fn find_root() -> io::Result<Option<PathBuf>> {
    let mut table = String::new();
    fs::File::open("/proc/self/mountinfo")?.take(MOUNTINFO_LEN_MAX).read_to_string(&mut table)?;
    Ok(root_in(&table))
}

/// Returns whether `root` is on a cgroup v2 file system.
///
/// # Errors
/// Fails if the directory does not exist.
pub(super) fn is_cgroup2(root: &Path) -> io::Result<bool> {
    let found = rustix::fs::statfs(root)?.f_type;
    Ok(u64::try_from(found) == Ok(CGROUP2_SUPER_MAGIC))
}

/// Returns the first mount of the whole cgroup2 tree in `mountinfo` (proc_pid_mountinfo(5)).
///
/// Mounts of a subtree, as in a container, are skipped because they would yield different paths.
fn root_in(mountinfo: &str) -> Option<PathBuf> {
    mountinfo.lines().find_map(|line| {
        let (mount, source) = line.split_once(" - ")?;
        let mut fields = mount.split(' ').skip(3);
        let (mount_root, mount_point) = (fields.next()?, fields.next()?);
        (mount_root == "/" && source.split(' ').next() == Some("cgroup2"))
            .then(|| unescape(mount_point).into())
    })
}

/// Decodes the mount table's octal escapes, such as `\040`.
fn unescape(text: &str) -> String {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    escapes.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to))
}

const CGROUP2_SUPER_MAGIC: u64 = 0x6367_7270;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use std::time::Duration;

    use super::*;

    /// A tree of plain directories: their inode numbers serve as cgroup ids.
    struct Tree(tempfile::TempDir);

    impl Tree {
        fn new(directories: &[&str]) -> Self {
            let tree = Self(tempfile::tempdir().unwrap());
            for path in directories {
                tree.make(path);
            }
            tree
        }

        fn make(&self, path: &str) -> u64 {
            fs::create_dir_all(self.0.path().join(path)).unwrap();
            self.id(path)
        }

        fn id(&self, path: &str) -> u64 {
            fs::metadata(self.0.path().join(path)).unwrap().ino()
        }

        fn index(&self, units: &[&str], now: Instant) -> CgroupIndex {
            let units = units.iter().map(|unit| unit.parse().unwrap()).collect();
            CgroupIndex::new(self.0.path().to_owned(), units, now)
        }
    }

    fn at(path: &str) -> CgroupLookup {
        CgroupLookup::At(path.into())
    }

    #[test]
    fn removed_cgroup_is_unresolved_only_after_a_unit_has_run_unseen() {
        let (tree, now) = (tempfile::tempdir().unwrap(), Instant::now());
        let [slice, job] =
            ["system.slice", "system.slice/job.service"].map(|it| tree.path().join(it));
        fs::create_dir(&slice).unwrap();
        let mut index =
            CgroupIndex::new(tree.path().into(), vec!["job.service".parse().unwrap()], now);
        assert_eq!(index.find_if_seen(u64::MAX, now), CgroupLookup::Elsewhere);

        fs::create_dir(&job).unwrap();
        let id = fs::metadata(&job).unwrap().ino();
        index.note_starts(now);
        fs::remove_dir(&job).unwrap();
        assert_eq!(
            index.find_if_seen(id, now),
            CgroupLookup::At("/system.slice/job.service".into())
        );
        assert_eq!(index.find_if_seen(u64::MAX - 1, now), CgroupLookup::Elsewhere);

        fs::create_dir(&job).unwrap();
        fs::remove_dir(&job).unwrap();
        assert_eq!(index.find_if_seen(u64::MAX - 2, now), CgroupLookup::Unresolved);
        assert_eq!(index.find_if_seen(u64::MAX - 2, now + 2 * UNSEEN_FOR), CgroupLookup::Elsewhere);
    }

    #[test]
    fn ids_in_named_units_get_their_full_path() {
        let now = Instant::now();
        let tree = Tree::new(&[
            "system.slice/web.service/a/b",
            "system.slice/web.service-evil",
            "user.slice/web.service",
        ]);
        fs::write(tree.0.path().join("system.slice/web.service/cgroup.procs"), "").unwrap();
        let mut index = tree.index(&["web.service", "off.service"], now);
        let mut find = |path: &str| index.find(tree.id(path), now);
        assert_eq!(find("system.slice/web.service"), at("/system.slice/web.service"));
        assert_eq!(find("system.slice/web.service/a/b"), at("/system.slice/web.service/a/b"));
        assert_eq!(find("system.slice/web.service-evil"), CgroupLookup::Elsewhere);
        assert_eq!(find("user.slice/web.service"), CgroupLookup::Elsewhere);
        assert_eq!(
            find("system.slice/web.service/cgroup.procs"),
            CgroupLookup::Elsewhere,
            "a file"
        );
        assert_eq!(find("system.slice"), CgroupLookup::Elsewhere, "the unit's parent");
    }

    #[test]
    fn new_cgroup_triggers_rescan_and_misses_are_cached() {
        let now = Instant::now();
        let tree = Tree::new(&["system.slice/web.service"]);
        let mut index = tree.index(&["web.service"], now);
        assert_eq!(index.find(tree.id("system.slice"), now), CgroupLookup::Elsewhere);
        let spent = index.budget.tokens;
        assert_eq!(index.find(tree.id("system.slice"), now), CgroupLookup::Elsewhere);
        assert_eq!(index.budget.tokens, spent, "the second lookup must not rescan");
        let id = tree.make("system.slice/web.service/new");
        assert_eq!(index.find(id, now), at("/system.slice/web.service/new"));
    }

    #[test]
    fn exhausted_scan_budget_gives_unresolved() {
        let start = Instant::now();
        let tree = Tree::new(&["system.slice/web.service"]);
        let mut index = tree.index(&["web.service"], start);
        let absent = (1_u64 << 60)..;
        let answers: Vec<_> = absent.take(2_000).map(|id| index.find(id, start)).collect();
        let walked = answers.iter().filter(|found| **found == CgroupLookup::Elsewhere).count();
        assert_eq!(walked as i64, ScanBudget::FULL / i64::from(WALK_COST_MIN));
        assert_eq!(answers.last(), Some(&CgroupLookup::Unresolved));
        let id = tree.make("system.slice/web.service/new");
        assert_eq!(index.find(id, start), CgroupLookup::Unresolved);
        let later = start + Duration::from_millis(100);
        assert_eq!(index.find(id, later), at("/system.slice/web.service/new"));
    }

    #[test]
    fn large_unit_does_not_hide_other_units() {
        let now = Instant::now();
        let tree = Tree::new(&["system.slice/z.service", "other"]);
        for n in 0..9 {
            fs::create_dir_all(tree.0.path().join(format!("system.slice/a.service/{n}"))).unwrap();
        }
        let mut index = tree.index(&["a.service", "z.service"], now);
        index.unit_max = 8;
        let z = tree.id("system.slice/z.service");
        assert_eq!(index.find(z, now), at("/system.slice/z.service"));
        assert_eq!(
            index.find(tree.id("other"), now),
            CgroupLookup::Unresolved,
            "it may be in the unit that was cut short"
        );
    }

    #[test]
    fn no_scan_without_units() {
        let now = Instant::now();
        let mut index = CgroupIndex::new("/nowhere".into(), vec![], now);
        assert_eq!(index.find(1, now), CgroupLookup::Elsewhere);
        assert_eq!(index.budget.tokens, ScanBudget::FULL);
    }

    #[test]
    fn the_mount_is_found_in_every_layout() {
        let unified = "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n";
        let hybrid = "31 23 0:28 / /sys/fs/cgroup rw - tmpfs tmpfs rw\n\
                      38 31 0:35 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids\n\
                      41 31 0:38 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";
        let cases = [
            ("unified", unified, Some("/sys/fs/cgroup")),
            ("hybrid", hybrid, Some("/sys/fs/cgroup/unified")),
            ("part", "9 8 0:26 /a /sys/fs/cgroup rw - cgroup2 cgroup2 rw\n", None),
            ("blank", "9 8 0:26 / /a\\040b rw - cgroup2 cgroup2 rw\n", Some("/a b")),
            ("named alike", "9 8 0:26 / /x rw - tmpfs cgroup2 rw\n", None),
            ("short", "9 8 - cgroup2\n", None),
            ("empty", "", None),
        ];
        for (name, table, want) in cases {
            assert_eq!(root_in(table), want.map(PathBuf::from), "case: {name}");
        }
    }

    #[test]
    fn plain_directory_is_not_cgroup2() {
        let tree = Tree::new(&[]);
        assert!(!is_cgroup2(tree.0.path()).unwrap());
        assert!(is_cgroup2(&tree.0.path().join("absent")).is_err());
        match find_root().unwrap() {
            Some(root) => assert!(is_cgroup2(&root).unwrap()),
            None => println!("skipped: this machine mounts no cgroup v2 tree"),
        }
    }
}
