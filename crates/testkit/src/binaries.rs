//! Finds or builds the executables that tests run.
//!
//! Cargo gives a test only the binaries of its own package (`CARGO_BIN_EXE_*`). The binaries of
//! other packages are looked up in the same target directory. A `cargo test` that selects both
//! packages has just rebuilt them; one that selects a single package uses the last build.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::repository;

/// The path of `balsa`, which is built if it is missing.
pub fn balsa() -> PathBuf {
    workspace_binary("balsa-node", "balsa")
}

/// The path of `kvctl`, which is built if it is missing.
pub fn kvctl() -> PathBuf {
    workspace_binary("balsa-cli", "kvctl")
}

/// Runs `scripts/<name>`, which builds something in `target/<name>` unless it is already there.
/// Returns the path that the script prints.
///
/// # Panics
///
/// If the script fails.
pub fn build_with_script(name: &str) -> PathBuf {
    let directory = target_dir().join(name);
    fs::create_dir_all(&directory).expect("create the build directory");
    // Tests in other processes wait for this build instead of starting their own.
    let lock = File::create(directory.join("lock")).expect("create the lock file");
    lock.lock().expect("lock the build directory");
    let script = repository::root().join("scripts").join(name);
    PathBuf::from(stdout_of(Command::new(script).arg(&directory)).trim_end())
}

fn workspace_binary(package: &str, name: &str) -> PathBuf {
    let directory = profile_dir();
    let binary = directory.join(name);
    if !binary.exists() {
        let profile = directory.file_name().expect("the profile directory has a name");
        let profile = if profile == "debug" { "dev".as_ref() } else { profile };
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--package", package, "--bin", name, "--profile"]).arg(profile);
        stdout_of(cargo.arg("--target-dir").arg(target_dir()).current_dir(repository::root()));
    }
    binary
}

/// `target/<profile>`, derived from the running test binary, `target/<profile>/deps/<test>`.
fn profile_dir() -> PathBuf {
    let test = env::current_exe().expect("find the test binary");
    test.ancestors().nth(2).expect("the test binary is in target/<profile>/deps").to_owned()
}

fn target_dir() -> PathBuf {
    profile_dir().parent().map(Path::to_owned).expect("the profile directory has a parent")
}

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?} failed:\n{stderr}");
    String::from_utf8(output.stdout).expect("the output is UTF-8")
}
