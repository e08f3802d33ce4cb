/*
 * A library for LD_PRELOAD that delays, records, blocks, fails or skips the syncs of a
 * program. Environment variables choose what it does:
 *
 *   SYNC_DELAY_MS   every sync of a file takes this many milliseconds longer
 *   SYNC_JOURNAL    a directory: every write to a regular file, and the begin and the
 *                   end of every sync, is recorded there in a file of this process,
 *                   whose name sorts after those of earlier processes;
 *                   crates/node/tests/process/durability/journal.rs reads it
 *   SYNC_FAULTS     a directory: the process has a fault for as long as it contains a
 *                   file whose name is the process id, a dot and the name of the fault;
 *                   `SyncFault` in syncs.rs describes them
 *
 * The functions use system calls directly, so that they do not call themselves.
 */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { SYNCS_UNTIL_KILL = 20 };

enum kind { WRITE = 1, SYNC_BEGIN = 2, SYNC_END = 3 };

/* One record of the journal, in the machine's byte order. */
struct record {
    uint64_t kind;
    uint64_t inode;
    uint64_t born_ns; /* Creation time: a later file may have the same inode. */
    uint64_t offset;  /* Of a write; of a sync, the file's size. */
    uint64_t length;  /* Of a write; of a sync, its number. */
};

static int journal = -1;
static long delay_ms;
static const char *faults;
static uint64_t syncs_before_kill;
static uint64_t syncs_begun;

__attribute__((constructor)) static void begin(void)
{
    const char *delay = getenv("SYNC_DELAY_MS");
    const char *directory = getenv("SYNC_JOURNAL");
    char path[PATH_MAX];
    struct timespec now;

    delay_ms = delay ? strtol(delay, NULL, 10) : 0;
    faults = getenv("SYNC_FAULTS");
    if (!directory)
        return;
    clock_gettime(CLOCK_MONOTONIC, &now);
    snprintf(path, sizeof path, "%s/%020lld.%09ld-%d", directory, (long long)now.tv_sec,
             now.tv_nsec, (int)getpid());
    journal = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (journal < 0)
        abort();
}

/* Returns whether this is a regular file. If so, sets its inode and creation time in the record, and
 * its size. */
static int identify(int file, struct record *record, uint64_t *size)
{
    struct statx facts;

    if (syscall(SYS_statx, file, "", AT_EMPTY_PATH, STATX_BASIC_STATS | STATX_BTIME, &facts) != 0)
        return 0;
    if (!S_ISREG(facts.stx_mode))
        return 0;
    record->inode = facts.stx_ino;
    record->born_ns = (uint64_t)facts.stx_btime.tv_sec * 1000000000u + facts.stx_btime.tv_nsec;
    *size = facts.stx_size;
    return 1;
}

/* If a record cannot be written, the journal is useless, so the process ends. */
static void add_record(const struct record *record)
{
    if (syscall(SYS_write, journal, record, sizeof *record) != (long)sizeof *record)
        abort();
}

/*
 * Records a write that is done, and returns its length. `offset` is negative for a write at the
 * position of the file, which is now after the data.
 */
static ssize_t record_write(int file, ssize_t length, off_t offset)
{
    struct record record = { .kind = WRITE };
    uint64_t size;
    int error = errno;

    if (journal >= 0 && file != journal && length > 0 && identify(file, &record, &size)) {
        if (offset < 0)
            offset = (off_t)syscall(SYS_lseek, file, 0, SEEK_CUR) - length;
        record.offset = (uint64_t)offset;
        record.length = (uint64_t)length;
        add_record(&record);
    }
    errno = error;
    return length;
}

ssize_t write(int file, const void *bytes, size_t length)
{
    return record_write(file, syscall(SYS_write, file, bytes, length), -1);
}

ssize_t writev(int file, const struct iovec *pieces, int count)
{
    return record_write(file, syscall(SYS_writev, file, pieces, count), -1);
}

ssize_t pwrite64(int file, const void *bytes, size_t length, off_t offset)
{
    return record_write(file, syscall(SYS_pwrite64, file, bytes, length, offset), offset);
}

ssize_t pwrite(int file, const void *bytes, size_t length, off_t offset)
{
    return pwrite64(file, bytes, length, offset);
}

ssize_t pwritev64(int file, const struct iovec *pieces, int count, off_t offset)
{
    return record_write(file, syscall(SYS_pwritev, file, pieces, count, offset, 0L), offset);
}

ssize_t pwritev(int file, const struct iovec *pieces, int count, off_t offset)
{
    return pwritev64(file, pieces, count, offset);
}

ssize_t copy_file_range(int from, off_t *from_offset, int to, off_t *to_offset, size_t length,
                        unsigned flags)
{
    off_t offset = to_offset ? *to_offset : -1;
    long done = syscall(SYS_copy_file_range, from, from_offset, to, to_offset, length, flags);

    return record_write(to, done, offset);
}

static int has_fault(const char *name)
{
    char path[PATH_MAX];

    if (!faults)
        return 0;
    snprintf(path, sizeof path, "%s/%d.%s", faults, (int)getpid(), name);
    return syscall(SYS_faccessat, AT_FDCWD, path, F_OK) == 0;
}

/* Syncs a file by this system call, with the delay or the fault that the test wants. */
static int sync_file(int file, long call)
{
    struct record record = { 0 };
    const struct timespec poll_interval = { 0, 1000000 };
    struct timespec rest = { delay_ms / 1000, delay_ms % 1000 * 1000000 };
    int is_recorded, result, error;
    uint64_t size;

    if (has_fault("Kill") &&
        __atomic_add_fetch(&syncs_before_kill, 1, __ATOMIC_RELAXED) == SYNCS_UNTIL_KILL)
        kill(getpid(), SIGKILL);
    if (has_fault("Drop"))
        return 0;
    while (has_fault("Hang"))
        nanosleep(&poll_interval, NULL);
    if (has_fault("Fail")) {
        errno = EIO;
        return -1;
    }
    is_recorded = journal >= 0 && identify(file, &record, &size);
    if (is_recorded) {
        record.kind = SYNC_BEGIN;
        record.offset = size;
        record.length = __atomic_add_fetch(&syncs_begun, 1, __ATOMIC_RELAXED);
        add_record(&record);
    }
    result = (int)syscall(call, file);
    error = errno;
    while (nanosleep(&rest, &rest) != 0 && errno == EINTR)
        ;
    if (is_recorded && result == 0) {
        record.kind = SYNC_END;
        add_record(&record);
    }
    errno = error;
    return result;
}

int fsync(int file)
{
    return sync_file(file, SYS_fsync);
}

int fdatasync(int file)
{
    return sync_file(file, SYS_fdatasync);
}
