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

/// The folder with the programs `etcd`, `etcdctl` and `etcdutl`. They are built at the first call.
pub fn etcd_tools() -> &'static Path {
    static FOLDER: OnceLock<PathBuf> = OnceLock::new();
    FOLDER.get_or_init(|| build("etcd"))
}

/// The program of the previous format version: the one in the environment variable
/// `PREVIOUS_BALSA`, or one that is built from the history of the repository.
pub fn previous_balsa() -> PathBuf {
    env::var_os("PREVIOUS_BALSA").map_or_else(|| build("previous"), PathBuf::from)
}

/// Compiles a C file of this crate to a library for `LD_PRELOAD`.
pub fn library(source: &str) -> PathBuf {
    let source = crate_folder().join(source);
    let name = source.file_stem().expect("a file has a name").display();
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR"));
    // The name has the process id, so that test processes do not overwrite each other's
    // libraries.
    let library = folder.join(format!("{name}-{}.so", std::process::id()));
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

/// The folder of this crate. The variable is read at run time, because this binary may have
/// been compiled in another checkout with the same target folder.
fn crate_folder() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}

/// Runs the script with this name in `scripts`, and returns the path that it prints.
fn build(name: &str) -> PathBuf {
    let crate_folder = crate_folder();
    let root = crate_folder.ancestors().nth(2).expect("crates/node lies two folders deep");
    // In cargo's target folder, which also has the tested binary.
    let target = Path::new(env!("CARGO_BIN_EXE_balsa")).ancestors().nth(2);
    let target = target.expect("target/release/balsa lies two folders deep");
    let output = Command::new(root.join("scripts").join(name))
        .arg(target.join(name))
        .output()
        .expect("the script can be started");
    assert!(
        output.status.success(),
        "scripts/{name} has failed:\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let folder = String::from_utf8(output.stdout).expect("a path in UTF-8");
    PathBuf::from(folder.trim_end())
}
