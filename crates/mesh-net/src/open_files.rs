//! The process's open file limit, and the number of connections it allows.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft open file limit to the hard limit and returns the resulting value.
///
/// The usual soft limit of 1,024 exists for `select`, which this program does not use.
pub fn raise() -> u64 {
    let limit = getrlimit(Resource::Nofile);
    let wanted = Rlimit { current: limit.maximum, maximum: limit.maximum };
    if let Err(error) = setrlimit(Resource::Nofile, wanted) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
    // An unlimited value exceeds every configured limit.
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Limits `wanted` connections to what `files` descriptors allow: four fifths of them, at two per
/// connection (downstream and upstream), but at least 16.
pub fn connections(wanted: usize, files: u64) -> usize {
    let max_connections = usize::try_from(files / 5 * 4 / 2).unwrap_or(usize::MAX);
    wanted.min(max_connections.max(16))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_stay_within_the_limit_of_open_files() {
        let cases = [
            (8_192, 20_000, 8_000),
            (8_192, 1_048_576, 8_192),
            (8_192, 1_024, 408),
            (8_192, 10, 16),
            (100, u64::MAX, 100),
        ];
        for (wanted, files, want) in cases {
            assert_eq!(connections(wanted, files), want, "{wanted} of {files}");
        }
    }

    #[test]
    fn soft_limit_is_raised_to_the_hard_limit() {
        let now = raise();
        assert_eq!(getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX), now);
    }
}
