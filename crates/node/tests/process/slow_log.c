/*
 * A library for LD_PRELOAD that blocks the writes to a file for as long as the path in BLOCKED_FILE
 * leads to that file.
 */

#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_blocked(int descriptor) {
    const char *path = getenv("BLOCKED_FILE");
    struct stat blocked, written;
    return path && stat(path, &blocked) == 0 && fstat(descriptor, &written) == 0 &&
           blocked.st_dev == written.st_dev && blocked.st_ino == written.st_ino;
}

ssize_t write(int descriptor, const void *bytes, size_t length) {
    while (is_blocked(descriptor)) {
        usleep(1000);
    }
    return syscall(SYS_write, descriptor, bytes, length);
}
