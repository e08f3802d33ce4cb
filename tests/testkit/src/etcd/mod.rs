//! The etcd that Balsa is compared with. `tests/testkit/etcd/go.mod` pins its version. Some
//! long tests also compare with the previous [`Release`].

pub mod script;
pub mod spellings;

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use crate::binaries::build_with_script;
use crate::repository;

/// `etcdctl` commands that exercise both the server and the client, in the format of [`script`].
/// The node's tests run them against etcd and Balsa; kvctl's tests run them with both clients.
pub const SHARED_SCRIPT: &str = include_str!("table.txt");

/// A release of etcd that Balsa is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The previous release, which many clients were written for. `tests/compat/move/etcd-3.6/go.mod`
    /// pins its version.
    V3_6,
    /// The release whose API Balsa serves.
    V3_7,
}

impl Release {
    /// The path of its server. Builds it if necessary, which needs Go and the network.
    ///
    /// # Panics
    ///
    /// If the build fails.
    pub fn server(self) -> PathBuf {
        static PREVIOUS: OnceLock<PathBuf> = OnceLock::new();
        match self {
            Release::V3_6 => PREVIOUS.get_or_init(|| build_with_script("etcd-3.6")).clone(),
            Release::V3_7 => tools().join("etcd"),
        }
    }
}

impl fmt::Display for Release {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Release::V3_6 => "3.6",
            Release::V3_7 => "3.7",
        })
    }
}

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
