// Preloaded into a process, stops its clocks at the times in the file "clock-limits": two numbers
// of seconds, for CLOCK_REALTIME and CLOCK_MONOTONIC. A clock runs while its number is 0.
#include <fcntl.h>
#include <stdint.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *limits;

__attribute__((constructor)) static void map_limits(void) {
    int file = open("clock-limits", O_RDONLY);
    limits = mmap(NULL, 2 * sizeof *limits, PROT_READ, MAP_SHARED, file, 0);
    close(file);
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    int64_t limit = limits && (clock == CLOCK_REALTIME || clock == CLOCK_MONOTONIC) ? limits[clock] : 0;
    if (result == 0 && limit != 0 && now->tv_sec >= limit) {
        *now = (struct timespec){.tv_sec = limit};
    }
    return result;
}
