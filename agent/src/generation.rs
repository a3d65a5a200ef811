//! Assigns each agent process an increasing generation number.

use std::path::Path;

use mesh_net::files;
use mesh_net::telemetry::Chain;

/// Returns this process's generation. It exceeds all earlier ones, so that servers can tell the old
/// process from the new one while both run. It is never below the clock, so a number that could not
/// be saved on a full disk is not reused.
pub(crate) fn next(data_dir: &Path) -> u64 {
    let path = data_dir.join("generation");
    let last = match files::read_checked(&path, 8) {
        Ok(bytes) => bytes.try_into().map(u64::from_be_bytes).unwrap_or_default(),
        Err(error) if error.is_not_found() => 0,
        Err(error) => {
            tracing::warn!(
                "cannot read the generation counter, starting from the clock: {}",
                Chain(&error)
            );
            0
        }
    };
    let next = last.saturating_add(1).max(mesh_net::clock::now().0);
    if let Err(error) = files::write_checked(&path, &next.to_be_bytes()) {
        tracing::warn!("cannot save the generation counter: {}", Chain(&error));
    }
    next
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests fail by panicking")]

    use super::*;

    #[test]
    fn generation_increases_even_if_file_is_lost() {
        let dir = tempfile::tempdir().unwrap();
        let first = next(dir.path());
        let second = next(dir.path());
        assert!(second > first);
        let ahead = (second + 1_000_000).to_be_bytes();
        files::write_checked(&dir.path().join("generation"), &ahead).unwrap();
        assert_eq!(next(dir.path()), second + 1_000_001, "a clock that was set back");
        std::fs::write(dir.path().join("generation"), "damaged").unwrap();
        assert!(next(dir.path()) >= first);
        assert!(next(&dir.path().join("gone")) >= first, "nothing can be written");
    }
}
