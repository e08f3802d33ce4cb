//! The etcd that Balsa is compared with. `crates/testkit/etcd/go.mod` pins its version.

pub mod script;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::binaries::build_with_script;
use crate::repository;

/// `etcdctl` commands that exercise both the server and the client, in the format of [`script`].
/// The node's tests run them against etcd and Balsa; kvctl's tests run them with both clients.
pub const SHARED_SCRIPT: &str = include_str!("table.txt");

/// The directory that contains `etcd`, `etcdctl` and `etcdutl`. The first call builds them if
/// necessary, which needs Go and the network.
///
/// # Panics
///
/// If the build fails.
pub fn tools() -> &'static Path {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    DIRECTORY.get_or_init(|| build_with_script("etcd"))
}

/// The differences that `docs/differences.md` lists as `PREFIX: NAME`, by name.
pub fn listed_differences(prefix: &str) -> BTreeSet<String> {
    let page = repository::read("docs/differences.md").text;
    let start = format!("`{prefix}: ");
    let spans = page.split(start.as_str()).skip(1).filter_map(|rest| rest.split_once('`'));
    spans.map(|(name, _)| name.to_owned()).collect()
}
