//! Limits the memory that an input may need. Otherwise a small message could use up the memory of a
//! node.

/// How much memory each input may need in addition to the limit for its length, in bytes.
const CONSTANT_BYTES: usize = 256 * 1024;

/// Runs a function that handles an input of `input_bytes`. Checks that it never holds more memory
/// than `memory_per_byte` for each byte of the input, plus a constant.
///
/// # Panics
///
/// If it holds more.
pub fn bounded<T>(input_bytes: usize, memory_per_byte: usize, run: impl FnOnce() -> T) -> T {
    let mut result = None;
    let memory = allocation_counter::measure(|| result = Some(run()));
    let (held, most) = (memory.bytes_max, (CONSTANT_BYTES + input_bytes * memory_per_byte) as u64);
    assert!(held <= most, "an input of {input_bytes} bytes needs {held} bytes of memory");
    result.expect("it ran")
}
