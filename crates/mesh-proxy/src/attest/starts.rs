//! Reports when the cgroup of a unit is created, so that its id is known even if the unit ends at once.

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

/// Watches the slices that contain some units.
#[derive(Debug)]
pub(super) struct UnitStarts {
    inotify: OwnedFd,
    root: PathBuf,
    /// The units' directories.
    units: Vec<PathBuf>,
}

impl UnitStarts {
    pub(super) fn new(root: &Path, units: Vec<PathBuf>) -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let starts = Self { inotify, root: root.to_owned(), units };
        starts.watch_slices()?;
        Ok(starts)
    }

    /// Blocks until there is something to take, for up to ten seconds.
    pub(super) fn wait(&self) {
        let limit = Timespec { tv_sec: 10, tv_nsec: 0 };
        // An interruption only makes the caller look sooner.
        let _ = poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], Some(&limit));
    }

    /// Returns a unit's directory for each time that it or its slice was created since the last call.
    ///
    /// # Errors
    /// Fails if some may have been missed.
    pub(super) fn take(&self) -> io::Result<Vec<&Path>> {
        let (mut buffer, mut names) = ([MaybeUninit::uninit(); 1024], Vec::<OsString>::new());
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        loop {
            match events.next() {
                Err(rustix::io::Errno::AGAIN) => break,
                Ok(event) if !event.events().contains(ReadFlags::QUEUE_OVERFLOW) => {
                    names.extend(
                        event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()).into()),
                    );
                }
                Ok(_) | Err(_) => return Err(io::Error::other("events were lost")),
            }
        }
        let of_name =
            |name| self.units.iter().filter(move |unit| unit.iter().any(|part| part == name));
        let started = Vec::from_iter(names.iter().flat_map(of_name).map(PathBuf::as_path));
        if !started.is_empty() {
            self.watch_slices()?;
        }
        Ok(started)
    }

    fn watch_slices(&self) -> io::Result<()> {
        let slices = self.units.iter().flat_map(|unit| unit.ancestors().skip(1));
        for slice in HashSet::<&Path>::from_iter(slices.filter(|it| it.starts_with(&self.root))) {
            match inotify::add_watch(&self.inotify, slice, WatchFlags::CREATE) {
                Ok(_) | Err(rustix::io::Errno::NOENT) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}
