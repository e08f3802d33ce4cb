/*
 * RocksDB's CRC-32C function, with the instruction of SSE 4.2 if the processor has it.
 *
 * RocksDB checksums every file that it writes. On x86-64, it chooses its implementation when it is
 * compiled, so a build is either several times slower at this or does not run on every processor.
 * build.rs links this function into the server in place of RocksDB's.
 */
#include <nmmintrin.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

/* The Castagnoli polynomial, with its bits reversed. */
#define POLYNOMIAL 0x82f63b78u

static uint32_t table[256];

__attribute__((constructor)) static void fill_table(void) {
    for (uint32_t byte = 0; byte < 256; byte++) {
        uint32_t crc = byte;
        for (int bit = 0; bit < 8; bit++) {
            crc = (crc >> 1) ^ (crc & 1 ? POLYNOMIAL : 0);
        }
        table[byte] = crc;
    }
}

__attribute__((target("sse4.2"))) static uint32_t add_words(uint64_t crc, const uint8_t *data,
                                                            size_t words) {
    for (size_t at = 0; at < words; at++) {
        uint64_t word;
        memcpy(&word, data + at * sizeof word, sizeof word);
        crc = _mm_crc32_u64(crc, word);
    }
    return (uint32_t)crc;
}

/* Returns the checksum of the bytes whose checksum is `before`, followed by `data`. */
uint32_t balsa_crc32c_extend(uint32_t before, const uint8_t *data, size_t length) {
    uint32_t crc = ~before;
    size_t done = 0;
    if (__builtin_cpu_supports("sse4.2")) {
        crc = add_words(crc, data, length / 8);
        done = length - length % 8;
    }
    for (; done < length; done++) {
        crc = (crc >> 8) ^ table[(crc ^ data[done]) & 0xff];
    }
    return ~crc;
}
