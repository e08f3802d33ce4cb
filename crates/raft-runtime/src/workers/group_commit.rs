//! Lets the log's groups grow while the machine's cores are busy.
//!
//! The log worker syncs as soon as it has something to write. On a fast disk under load, that makes
//! many small groups, and each sync costs CPU time that other threads are waiting for. So before it
//! writes a group of concurrent writes, the log's thread lets the threads that are ready run first.
//! They bring further writes for the same group.
//!
//! A pause of a fixed length would also delay writes on a machine with idle cores. A yield returns
//! at once there, and a lone write causes none.

use std::time::Duration;

use balsa_raft_core::{Write, WriteOp};

use crate::environment::Environment;

/// A smaller group is written at once.
const MIN_ENTRIES: usize = 4;
/// How often the thread yields for one group.
const MAX_YIELDS: usize = 6;
/// It yields no more once the group has waited this long, for example behind another program.
const MAX_WAIT: Duration = Duration::from_millis(2);

/// Yields the core to other threads if `writes` are concurrent. Returns whether it did.
pub(super) fn wait_for_more<'a>(
    environment: &Environment,
    writes: impl IntoIterator<Item = &'a Write>,
) -> bool {
    let entries = writes.into_iter().map(|write| match &write.op {
        WriteOp::Append(entries) => entries.len(),
        _ => 0,
    });
    if entries.sum::<usize>() < MIN_ENTRIES {
        return false;
    }

    let deadline = environment.now() + MAX_WAIT;
    for _ in (0..MAX_YIELDS).take_while(|_| environment.now() < deadline) {
        environment.yield_core();
    }
    true
}

#[cfg(test)]
mod tests {
    use balsa_raft_core::{Entry, EntryKind, Index, Term, WriteSeq};
    use bytes::Bytes;

    use super::*;

    #[test]
    fn only_concurrent_writes_wait() {
        let entry = Entry {
            term: Term(1),
            index: Index(1),
            kind: EntryKind::NOOP,
            format: 0,
            payload: Bytes::new(),
            request: None,
        };
        let waits = |appends: &[usize]| {
            let append = |entries: &usize| Write {
                seq: WriteSeq(1),
                op: WriteOp::Append(vec![entry.clone(); *entries]),
            };
            wait_for_more(&Environment::default(), &Vec::from_iter(appends.iter().map(append)))
        };
        assert!(!waits(&[]));
        assert!(!waits(&[1]));
        assert!(waits(&[1, 3]));
    }
}
