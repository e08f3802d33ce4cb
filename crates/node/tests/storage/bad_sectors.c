/*
 * A library for LD_PRELOAD that fails each read of a file with EIO if the data contains a marker. A
 * test writes that marker where it wants a bad sector. As on a real disk, the fault stays with the
 * data under all its names, and ends when the data is overwritten.
 */

#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static const char MARKER[] = "!BADSECT";

static ssize_t checked(int descriptor, const void *data, ssize_t length) {
    struct stat file;
    if (length > 0 && memmem(data, length, MARKER, strlen(MARKER)) &&
        fstat(descriptor, &file) == 0 && S_ISREG(file.st_mode)) {
        errno = EIO;
        return -1;
    }
    return length;
}

ssize_t read(int descriptor, void *data, size_t length) {
    return checked(descriptor, data, syscall(SYS_read, descriptor, data, length));
}

ssize_t pread(int descriptor, void *data, size_t length, off_t offset) {
    return checked(descriptor, data, syscall(SYS_pread64, descriptor, data, length, offset));
}

ssize_t pread64(int descriptor, void *data, size_t length, off64_t offset) {
    return pread(descriptor, data, length, offset);
}
