//! Finds and reads the files of the repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs};

/// The files that define the planted bugs, one per crate, in the order in which a row lists their
/// names.
const PLANTED: [&str; 8] = [
    "crates/raft-core/src/planted.rs",
    "crates/raft-driver/src/planted.rs",
    "crates/raft/src/planted.rs",
    "crates/raft-runtime/src/planted.rs",
    "crates/raft-storage/src/planted.rs",
    "crates/kv-service/src/planted.rs",
    "crates/kv-statemachine/src/planted.rs",
    "tests/sim/src/mutation.rs",
];

/// A text file of the repository.
#[derive(Debug)]
pub struct Source {
    /// The path relative to the root, separated by `/`.
    pub path: String,
    /// Its contents.
    pub text: String,
}

/// The root of the repository.
pub fn root() -> PathBuf {
    // Read at run time: another checkout that shares the target directory may have compiled this.
    let package = env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    let root = package.ancestors().find(|directory| directory.join("Cargo.lock").exists());
    root.expect("a parent of the package contains Cargo.lock").to_owned()
}

/// Reads a file, given its path relative to the root.
pub fn read(path: &str) -> Source {
    let text = fs::read_to_string(root().join(path))
        .unwrap_or_else(|error| panic!("cannot read {path}: {error}"));
    Source { path: path.to_owned(), text }
}

/// All files with this extension under these directories, sorted by path. Missing directories are
/// ignored.
pub fn files(directories: &[&str], extension: &str) -> Vec<Source> {
    let mut paths = Vec::new();
    for directory in directories {
        collect(&root().join(directory), extension, &mut paths);
    }
    paths.sort();
    let root = root();
    let name = |path: &PathBuf| {
        let path = path.strip_prefix(&root).expect("found below the root");
        path.to_str().expect("names are UTF-8").to_owned()
    };
    paths.iter().map(|path| read(&name(path))).collect()
}

/// The Rust sources of all crates, including tests, without generated code.
pub fn rust() -> Vec<Source> {
    let mut sources = files(&["crates", "proto", "examples", "tests"], "rs");
    sources.retain(|source| !source.path.contains("/generated/"));
    assert!(sources.len() > 50, "only {} source files were found", sources.len());
    sources
}

/// The names of the planted bugs, by row id, from the lists in `planted_bugs!`.
pub fn planted_bugs() -> BTreeMap<String, Vec<String>> {
    let mut by_row: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for path in PLANTED {
        let text = read(path).text;
        let values = text.lines().filter_map(|line| line.strip_suffix(';')?.split_once(" = \""));
        let bugs: Vec<_> = values.filter_map(|(_, value)| value.split_once("\", row ")).collect();
        assert!(!bugs.is_empty(), "{path} names no bug");
        for (name, row) in bugs {
            by_row.entry(format!("F{row:0>2}")).or_default().push(name.to_owned());
        }
    }
    by_row
}

fn collect(directory: &Path, extension: &str, found: &mut Vec<PathBuf>) {
    let Ok(entries) = fs::read_dir(directory) else { return };
    for entry in entries {
        let path = entry.expect("read directory entry").path();
        if path.is_dir() {
            if !path.ends_with("target") {
                collect(&path, extension, found);
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
}
