//! Keeps what is usual in a file, so that a restart of all servers does not forget it.

use std::path::Path;

use mesh_core::evidence::Baselines;
use mesh_net::{files, msgpack};

/// It holds 150,000 edges, routes and instances.
const FILE_BYTES_MAX: u64 = 256 << 20;

/// Reads the file. Without a readable one, what is usual is learned again. Blocks the thread.
pub(super) fn load(path: &Path) -> Option<Baselines> {
    let bytes = match files::read_checked(path, FILE_BYTES_MAX) {
        Err(error) if error.is_not_found() => return None,
        read => read.map_err(|error| error.to_string()),
    };
    let read = bytes.and_then(|bytes| msgpack::from_slice(&bytes).map_err(|it| it.to_string()));
    let warn = |error: &String| {
        tracing::warn!(error, path = %path.display(), "cannot read the usual traffic");
    };
    read.inspect_err(warn).ok()
}

/// Replaces the file. Blocks the thread.
pub(super) fn save(path: &Path, baselines: &Baselines) {
    let bytes = msgpack::to_vec(baselines).map_err(|error| error.to_string());
    let write = |bytes: Vec<u8>| files::write_checked(path, &bytes).map_err(|it| it.to_string());
    if let Err(error) = bytes.and_then(write) {
        tracing::warn!(error, "cannot store the usual traffic");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    use mesh_core::evidence::{ExchangeReport, Monitor, Sample};
    use mesh_core::testing::{START, name};

    use super::*;

    #[test]
    fn stored_baselines_are_read_again_and_a_damaged_file_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("usual-traffic");
        let (mut monitor, mut report) = (Monitor::default(), ExchangeReport::default());
        let mut sample = Sample::default();
        sample.count = 50;
        sample.time.record(2_000);
        report.push_instance(name("db"), name("host"), name("db-1"), sample.clone());
        report.push_route("web".to_owned(), name("db"), "GET /".to_owned(), sample);
        for slot in 0..10 {
            monitor.add(&report, START.plus(slot * 5_000));
            monitor.step(START.plus(slot * 5_000));
        }
        assert!(load(&path).is_none());
        save(&path, &monitor.baselines());
        let encode = |baselines: &Baselines| msgpack::to_vec(baselines).unwrap();
        assert_eq!(encode(&load(&path).unwrap()), encode(&monitor.baselines()));
        let whole = std::fs::read(&path).unwrap();
        std::fs::write(&path, &whole[..whole.len() / 2]).unwrap();
        assert!(load(&path).is_none());
    }
}
