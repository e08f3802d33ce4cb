//! The texts of `--help` and `--version`.

use std::env::consts::{ARCH, OS};
use std::fmt::Write as _;

use balsa_node::api::{API_VERSION, BALSA_VERSION};
use balsa_node::cluster::FORMAT_VERSION;

use crate::flags::DEV_FLAGS;
use crate::flags::table::{FLAGS, Flag, Role};

/// Whether this build can keep the state on disk.
pub(crate) const HAS_ROCKSDB: bool = cfg!(feature = "rocksdb");

/// The name of this build.
pub(crate) const BUILD: &str = if HAS_ROCKSDB { "full" } else { "small, without RocksDB" };

/// The commit from which this program was built, or `unknown`.
const COMMIT: &str = env!("BALSA_COMMIT");

/// The text of `--version`. Scripts look for the first line.
pub(crate) fn version() -> String {
    format!(
        "etcd Version: {API_VERSION}\nBalsa Version: {BALSA_VERSION}\nGit SHA: {COMMIT}\n\
         Build: {BUILD}\nFormat Version: {FORMAT_VERSION}\nOS/Arch: {OS}/{ARCH}\n"
    )
}

/// The text of `--help`.
pub(crate) fn usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa [flags]      Run a node.\n\
         \x20 balsa --version    Print the versions.\n\
         \x20 balsa restore FILE Restore a data directory; see `balsa restore --help`.\n\
         \x20 balsa approve-restore\n\
         \x20                    Approve a restore at startup; see `balsa approve-restore --help`.\n\
         \x20 balsa inspect      Describe a stopped member; see `balsa inspect --help`.\n\
         \x20 balsa export FILE  Back up a stopped member; see `balsa export --help`.\n\
         \x20 balsa dev [flags]  Run a cluster on this machine; see `balsa dev --help`.\n\
         \n\
         Flags are those of etcd. Each can be set as a variable, ETCD_NAME for --name, or\n\
         in a file, --config-file PATH. Without any, a single node serves clients at\n\
         http://localhost:2379.\n\
         \n\
         Supported flags:\n\n",
    );
    list(&mut text, FLAGS);
    text
}

/// The text of `balsa dev --help`.
pub(crate) fn dev_usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa dev [flags]  Run a local cluster for experiments.\n\
         \n\
         Each node is a separate process. Their data and logs are kept in one directory and\n\
         reused next time. Ctrl-C stops all nodes. The first node serves clients at\n\
         the base port and peers at the next port; each further node's ports are 10 higher.\n\
         Once a node has joined, NAME.pid in that directory has its process id.\n\
         \n\
         You can kill nodes, delete their directories, remove members, and change these flags.\n\
         Each start brings back the cluster that its flags describe, with the same data.\n\
         \n\
         Flags:\n\n",
    );
    list(&mut text, DEV_FLAGS);
    text
}

/// The text of `balsa restore --help`.
pub(crate) fn restore_usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa restore FILE [flags]                       From a snapshot of Balsa or etcd.\n\
         \x20 balsa restore --from-data-dir DIRECTORY [flags]  From the data of a stopped etcd.\n\
         \n\
         Creates the data directory of one member of a new cluster. Run it for each member with\n\
         the same data, then start them. Revisions, history, leases, users and roles are kept.\n\
         Variables and configuration files are not read.\n\
         \n\
         Flags:\n\n",
    );
    list(&mut text, crate::restore::FLAGS);
    text
}

/// The text of `balsa inspect --help`.
pub(crate) fn inspect_usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa inspect --data-dir DIRECTORY [flags]\n\
         \n\
         Shows a stopped member's ids, its term, the last entry of its log, its recorded commit\n\
         index and the members that it knows. The directory is not changed.\n\
         \n\
         Flags:\n\n",
    );
    list(&mut text, crate::offline::INSPECT_FLAGS);
    text
}

/// The text of `balsa approve-restore --help`.
pub(crate) fn approve_restore_usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa approve-restore --data-dir DIRECTORY [flags]\n\
         \n\
         Lets a waiting member restore the file in its --restore-from, although that file may\n\
         have been restored before. Every write since the backup is lost. Run it on the member's\n\
         machine, or in its container.\n\
         \n\
         Flags:\n\n",
    );
    list(&mut text, crate::approve_restore::FLAGS);
    text
}

/// The text of `balsa export --help`.
pub(crate) fn export_usage() -> String {
    let mut text = String::from(
        "Usage:\n\
         \n\
         \x20 balsa export FILE --data-dir DIRECTORY [flags]\n\
         \n\
         Writes a backup of a stopped member, for `balsa restore`. It needs no quorum, and the\n\
         directory is not changed. A copy of the state is kept in FILE.part meanwhile.\n\
         \n\
         Flags:\n\n",
    );
    list(&mut text, crate::offline::EXPORT_FLAGS);
    text
}

fn list(text: &mut String, flags: &[Flag]) {
    for Flag { name, default, role, .. } in flags {
        let Role::Implemented(what) = role else { continue };
        let default = if default.is_empty() { String::new() } else { format!(" ({default})") };
        // Writing to a string never fails.
        let _ = writeln!(text, "  --{name}\n        {what}{default}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_of_etcd_is_found_by_scripts() {
        let version = version();
        let line = version.lines().find_map(|line| line.strip_prefix("etcd Version: "));
        let parts: Vec<&str> = line.expect("find the etcd version line").split('.').collect();
        assert_eq!(parts.len(), 3);
        assert!(parts.iter().all(|part| part.parse::<u32>().is_ok()));
    }

    #[test]
    fn the_usage_lists_flags_with_their_defaults() {
        let usage = usage();
        let expected = "  --heartbeat-interval\n        milliseconds between heartbeats (100)\n";
        assert!(usage.contains(expected), "{usage}");
        assert!(!usage.contains("--max-wals"), "it is not implemented");
    }
}
