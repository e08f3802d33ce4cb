/*
 * A library for LD_PRELOAD that changes the wall clock of a program. The variable
 * CLOCK_SHIFT names a directory. The file `seconds` in it says by how many seconds the clock
 * is wrong. When the program has read a wrong time, the library creates a file in this
 * directory, with the process id as its name. Monotonic clocks are not changed.
 *
 * The functions use system calls directly, so that they do not call themselves.
 */

#define _GNU_SOURCE
#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static char seconds_path[PATH_MAX];
static char seen_path[PATH_MAX];
static int is_seen;

__attribute__((constructor)) static void begin(void)
{
    const char *directory = getenv("CLOCK_SHIFT");

    if (!directory)
        return;
    snprintf(seconds_path, sizeof seconds_path, "%s/seconds", directory);
    snprintf(seen_path, sizeof seen_path, "%s/%d", directory, (int)getpid());
}

/* Returns by how many seconds the clock shall be wrong. */
static long clock_error(void)
{
    char text[32] = { 0 };
    long found, file;

    if (!*seconds_path)
        return 0;
    file = syscall(SYS_openat, AT_FDCWD, seconds_path, O_RDONLY | O_CLOEXEC, 0);
    if (file < 0)
        return 0;
    if (syscall(SYS_read, file, text, sizeof text - 1) < 0)
        text[0] = 0;
    syscall(SYS_close, file);
    found = strtol(text, NULL, 10);
    if (found != 0 && !__atomic_exchange_n(&is_seen, 1, __ATOMIC_RELAXED)) {
        file = syscall(SYS_openat, AT_FDCWD, seen_path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
        if (file >= 0)
            syscall(SYS_close, file);
    }
    return found;
}

int clock_gettime(clockid_t clock, struct timespec *now)
{
    int result = (int)syscall(SYS_clock_gettime, clock, now);

    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += clock_error();
    return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone)
{
    int result = (int)syscall(SYS_gettimeofday, now, zone);

    if (result == 0)
        now->tv_sec += clock_error();
    return result;
}

time_t time(time_t *result)
{
    struct timespec now;

    if (clock_gettime(CLOCK_REALTIME, &now) != 0)
        return -1;
    if (result)
        *result = now.tv_sec;
    return now.tv_sec;
}
