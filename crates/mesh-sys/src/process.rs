//! What the C library knows and keeps of this process.

use std::time::Duration;

// SAFETY: these are their signatures in <time.h> and <malloc.h> on Linux. They take any number, from any
// thread, and touch no memory that is in use.
#[allow(unsafe_code, reason = "rustix has no malloc_trim, and its clocks crash under valgrind")]
unsafe extern "C" {
    safe fn clock() -> std::ffi::c_long;
    #[cfg(target_env = "gnu")]
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// How long all threads of this process have run (clock(3)); nothing if that is not known.
pub fn cpu_time() -> Duration {
    // POSIX fixes CLOCKS_PER_SEC at a million
    Duration::from_micros(clock().try_into().unwrap_or(0))
}

/// Gives the kernel every whole page that is free in glibc's heaps (malloc_trim(3)). Threads that allocate
/// wait meanwhile, for a time that grows with the number of free pieces. Other allocators need no asking.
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
    fn work_takes_time_of_the_processor() {
        let (before, began) = (super::cpu_time(), std::time::Instant::now());
        while (super::cpu_time() - before).as_millis() < 20 {
            assert!(began.elapsed().as_secs() < 30, "the clock stands");
        }
    }

    #[test]
    fn what_is_free_between_pieces_in_use_goes_back() {
        let mut pieces: Vec<_> = (0..16_384_usize).map(|at| (at, vec![7_u8; 4_096])).collect();
        pieces.retain(|(at, _)| at % 256 == 255);
        let before = resident_kib();
        super::trim_heap();
        let after = resident_kib();
        assert!(after + 32_768 < before, "{before} KiB, then {after}");
        assert!(pieces.iter().all(|(_, piece)| piece.iter().all(|byte| *byte == 7)));
    }
}
