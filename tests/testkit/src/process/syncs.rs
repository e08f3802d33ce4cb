//! Hooks that delay, record, block, fail or skip a node's syncs. `syncs.c` lists the environment
//! variables that control them. They need Linux and a dynamically linked binary, which etcd is not.

use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use super::Cluster;
use crate::binaries::library;

/// What happens to the syncs of a node. `syncs.c` knows the faults by these names.
#[derive(Clone, Copy, Debug)]
pub enum SyncFault {
    /// They block.
    Hang,
    /// They fail with `EIO`.
    Fail,
    /// They return at once, without doing anything.
    Drop,
    /// They work, but the 20th one kills the process. So the kill lands in the middle of an
    /// operation with many syncs, however fast the node is and however slow the test.
    Kill,
}

impl Cluster {
    /// Loads the hooks into all nodes, from their next start on. They are compiled on first use.
    pub fn hook_syncs(&mut self) {
        static LIBRARY: LazyLock<PathBuf> =
            LazyLock::new(|| library("tests/testkit/src/process/syncs.c"));
        let env = [
            ("LD_PRELOAD".into(), LIBRARY.clone().into()),
            ("SYNC_FAULTS".into(), self.directory().into()),
        ];
        for node in 0..self.size() {
            self.process(node).spec_mut().env.extend(env.clone());
        }
    }

    /// Starts a fault, which lasts until the returned file is removed or the process exits.
    pub fn inject(&mut self, node: usize, fault: SyncFault) -> PathBuf {
        let pid = self.process(node).pid().expect("node is running");
        let marker = self.directory().join(format!("{pid}.{fault:?}"));
        fs::write(&marker, "").expect("create the marker");
        marker
    }
}
