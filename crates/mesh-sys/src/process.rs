//! This process's CPU time and heap, through the C library.

use std::time::Duration;

// SAFETY: these match the signatures in <time.h> and <malloc.h> on Linux. They accept any argument,
// can be called from any thread, and touch no memory that is in use.
#[allow(unsafe_code, reason = "rustix has no malloc_trim, and its clocks crash under valgrind")]
unsafe extern "C" {
    safe fn clock() -> std::ffi::c_long;
    #[cfg(target_env = "gnu")]
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Returns the CPU time used by all threads of this process (clock(3)), or zero if it is unknown.
pub fn cpu_time() -> Duration {
    // POSIX fixes CLOCKS_PER_SEC at one million.
    Duration::from_micros(clock().try_into().unwrap_or(0))
}

/// Returns every whole free page in glibc's heaps to the kernel (malloc_trim(3)). Threads that
/// allocate block meanwhile, for a time that grows with the number of free chunks. Does nothing
/// with other C libraries.
pub fn trim_heap() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}

#[cfg(test)]
#[cfg(target_env = "gnu")]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

    fn resident_kib() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim().trim_end_matches(" kB").parse().unwrap()
    }

    #[test]
    fn cpu_time_advances_with_work() {
        let (before, began) = (super::cpu_time(), std::time::Instant::now());
        while (super::cpu_time() - before).as_millis() < 20 {
            assert!(began.elapsed().as_secs() < 30, "the CPU clock does not advance");
        }
    }

    #[test]
    fn trim_releases_free_pages_between_live_allocations() {
        let mut pieces: Vec<_> = (0..16_384_usize).map(|at| (at, vec![7_u8; 4_096])).collect();
        pieces.retain(|(at, _)| at % 256 == 255);
        let before = resident_kib();
        super::trim_heap();
        let after = resident_kib();
        assert!(after + 32_768 < before, "{before} KiB, then {after}");
        assert!(pieces.iter().all(|(_, piece)| piece.iter().all(|byte| *byte == 7)));
    }
}
