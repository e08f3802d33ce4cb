/*
 * A library for LD_PRELOAD that makes the creation of hard links fail, as on FAT or on a shared
 * folder of VirtualBox.
 */

#include <errno.h>

int link(const char *from, const char *to) {
    (void)from, (void)to;
    errno = EPERM;
    return -1;
}

int linkat(int from_directory, const char *from, int to_directory, const char *to, int flags) {
    (void)from_directory, (void)to_directory, (void)flags;
    (void)from, (void)to;
    errno = EPERM;
    return -1;
}
