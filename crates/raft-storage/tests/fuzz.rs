//! Runs the fuzz targets of this crate on the inputs that the fuzzer has found, and on some random
//! ones.

#[path = "../../../fuzz/src/input.rs"]
mod input;
#[path = "../../../fuzz/src/log.rs"]
mod log;
#[path = "../../../fuzz/src/memory.rs"]
mod memory;
#[path = "../../../fuzz/src/snapshots.rs"]
mod snapshots;
#[path = "../../../fuzz/src/without_fuzzer.rs"]
mod without_fuzzer;

#[test]
fn a_log_opens_any_files_or_returns_an_error() {
    without_fuzzer::run("log", 3000, log::log);
}

#[test]
fn any_chunks_are_a_complete_snapshot_or_rejected() {
    without_fuzzer::run("snapshots", 3000, snapshots::snapshots);
}
