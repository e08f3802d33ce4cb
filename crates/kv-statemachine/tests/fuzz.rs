//! Runs the fuzz targets of this crate on the inputs that the fuzzer found, and on some random
//! ones.

#[path = "../../../fuzz/src/commands.rs"]
mod commands;
#[path = "../../../fuzz/src/input.rs"]
mod input;
#[path = "../../../fuzz/src/memory.rs"]
mod memory;
#[path = "../../../fuzz/src/requests.rs"]
mod requests;
#[path = "../../../fuzz/src/without_fuzzer.rs"]
mod without_fuzzer;

#[test]
fn replicas_apply_any_command_equally() {
    without_fuzzer::run("commands", 1000, commands::commands);
}

#[test]
fn any_state_is_installed_or_rejected() {
    without_fuzzer::run("installations", 1000, commands::snapshot_installations);
}

#[test]
fn any_request_is_rejected_or_is_the_same_after_decoding() {
    without_fuzzer::run("requests", 5000, requests::requests);
}

#[test]
fn any_backup_is_imported_or_rejected() {
    without_fuzzer::run("backups", 2000, commands::backups);
}
