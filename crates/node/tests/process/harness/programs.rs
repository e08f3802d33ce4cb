//! Finds or builds the binaries and libraries that the tests use.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::NamedTempFile;
use testkit::binaries::build_with_script;
use testkit::repository;

/// The environment variable that selects a binary other than `balsa` for the tests.
const OTHER_BINARY: &str = "PROCESS_TESTS_ON";

/// The server binary under test.
pub fn balsa() -> PathBuf {
    env::var_os(OTHER_BINARY).map_or_else(|| env!("CARGO_BIN_EXE_balsa").into(), PathBuf::from)
}

/// The binary of the previous format version: taken from the environment variable `PREVIOUS_BALSA`,
/// or else built from the repository's history.
pub fn previous_balsa() -> PathBuf {
    env::var_os("PREVIOUS_BALSA").map_or_else(|| build_with_script("previous"), PathBuf::from)
}

/// Compiles a C file of this crate to a library for `LD_PRELOAD`.
pub fn library(source: &str) -> PathBuf {
    let source = repository::root().join("crates/node").join(source);
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // Another test may be loading the library right now, so replace it atomically.
    let compiled = NamedTempFile::new_in(directory).expect("create temp file").into_temp_path();
    let output = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o"])
        .arg(&compiled)
        .arg(&source)
        .output()
        .expect("start cc");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} does not compile:\n{errors}", source.display());
    let library =
        directory.join(source.with_extension("so").file_name().expect("source has a file name"));
    compiled.persist(&library).expect("rename the compiled library");
    library
}
