//! Finds or builds the programs and libraries that the tests use.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// This environment variable selects another program than `balsa` for the tests.
const OTHER_PROGRAM: &str = "PROCESS_TESTS_ON";

/// The node program that is tested.
pub fn balsa() -> PathBuf {
    env::var_os(OTHER_PROGRAM).map_or_else(|| env!("CARGO_BIN_EXE_balsa").into(), PathBuf::from)
}

/// The directory with the programs `etcd`, `etcdctl` and `etcdutl`. They are built at the first call.
pub fn etcd_tools() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| build("etcd"))
}

/// The program of the previous format version: the one in the environment variable
/// `PREVIOUS_BALSA`, or one that is built from the history of the repository.
pub fn previous_balsa() -> PathBuf {
    env::var_os("PREVIOUS_BALSA").map_or_else(|| build("previous"), PathBuf::from)
}

/// Compiles a C file of this crate to a library for `LD_PRELOAD`.
pub fn library(source: &str) -> PathBuf {
    let source = crate_dir().join(source);
    let name = source.file_stem().expect("a file has a name").display();
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // The name has the process id, so that test processes do not overwrite each other's
    // libraries.
    let library = directory.join(format!("{name}-{}.so", std::process::id()));
    let output = Command::new("cc")
        .args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-Werror", "-o"])
        .arg(&library)
        .arg(&source)
        .output()
        .expect("cc can be started: sudo apt-get install -y gcc");
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{} does not compile:\n{errors}", source.display());
    library
}

/// The directory of this crate. The variable is read at run time, because this binary may have
/// been compiled in another checkout with the same target directory.
fn crate_dir() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}

/// Runs the script with this name in `scripts`, and returns the path that it prints.
fn build(name: &str) -> PathBuf {
    let crate_dir = crate_dir();
    let root = crate_dir.ancestors().nth(2).expect("crates/node lies two directories deep");
    // In cargo's target directory, which also has the tested binary.
    let target = Path::new(env!("CARGO_BIN_EXE_balsa")).ancestors().nth(2);
    let target = target.expect("target/release/balsa lies two directories deep");
    let output = Command::new(root.join("scripts").join(name))
        .arg(target.join(name))
        .output()
        .expect("the script can be started");
    assert!(
        output.status.success(),
        "scripts/{name} has failed:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let directory = String::from_utf8(output.stdout).expect("a path in UTF-8");
    PathBuf::from(directory.trim_end())
}
