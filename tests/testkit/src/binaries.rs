//! Finds or builds the executables that tests run.
//!
//! Cargo builds only the binaries of a test's own package, and names them in `CARGO_BIN_EXE_*`.
//! For any other binary, this module runs `cargo build` once per process, so that no test uses a
//! stale one.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use crate::repository;

/// The server under test: the program that `PROCESS_TESTS_ON` names, or else `balsa`.
pub fn balsa() -> PathBuf {
    static BALSA: LazyLock<PathBuf> = LazyLock::new(|| workspace_binary("balsa"));
    env::var_os("PROCESS_TESTS_ON").map_or_else(|| BALSA.clone(), PathBuf::from)
}

/// The path of `kvctl`.
pub fn kvctl() -> PathBuf {
    static KVCTL: LazyLock<PathBuf> = LazyLock::new(|| workspace_binary("kvctl"));
    KVCTL.clone()
}

/// Compiles a C file to a library for `LD_PRELOAD`. The path starts at the repository's root.
#[cfg(feature = "process")]
pub fn library(source: &str) -> PathBuf {
    let source = repository::root().join(source);
    let directory = profile_dir();

    // Another test may be loading the library right now, so replace it atomically.
    let compiled =
        tempfile::NamedTempFile::new_in(&directory).expect("create temp file").into_temp_path();
    let flags = ["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o"];
    stdout_of(Command::new("cc").args(flags).arg(&compiled).arg(&source));

    let library =
        directory.join(source.with_extension("so").file_name().expect("source has a file name"));
    compiled.persist(&library).expect("rename the compiled library");
    library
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

fn workspace_binary(name: &str) -> PathBuf {
    if let Some(built) = env::var_os(format!("CARGO_BIN_EXE_{name}")) {
        return built.into();
    }

    let directory = profile_dir();
    let profile = directory.file_name().expect("the profile directory has a name");
    let profile = if profile == "debug" { "dev".as_ref() } else { profile };

    // Without a package, the dependencies have the features of `make run` and `make test`.
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--bin", name, "--profile"]).arg(profile);
    stdout_of(cargo.arg("--target-dir").arg(target_dir()).current_dir(repository::root()));
    directory.join(name)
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
