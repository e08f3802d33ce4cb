//! Turns the versions of keys into a list of deletions.
//!
//! A deletion is usually one revision. In Kubernetes it begins earlier: with the revision that
//! [marked](super::kubernetes) the object, or the object's namespace.

use std::collections::HashMap;

use balsa_client::kv::{KeyValue, Revision};
use balsa_client::lease::LeaseId;
use bytes::Bytes;
use twox_hash::XxHash3_128;

use super::kubernetes::{Mark, namespace_of};
use crate::time::Timestamp;

/// Keys that were deleted together.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deletion {
    /// The revision with which the deletion began.
    pub revision: Revision,
    /// When it began, if the source or a Kubernetes object says so.
    pub time: Option<Timestamp>,
    /// The number of selected keys that it deleted.
    pub keys: u64,
    /// The key with which it began.
    pub first_key: Box<[u8]>,
}

/// A version of a key, or its deletion if `kv.version` is 0.
pub(super) struct Version {
    pub kv: KeyValue,
    pub time: Option<Timestamp>,
    /// Whether the source has the state from before this version.
    pub can_undo: bool,
}

/// The deletion that a mark has begun; `None` if the source lacks the state from before the mark.
type Begun = Option<Deletion>;

#[derive(Default)]
pub(super) struct Deletions {
    /// The parts of the deletions. The keys of one part had the same lease.
    parts: Vec<(Deletion, LeaseId)>,
    /// The leases of the keys that have one, by the key's hash.
    leases: HashMap<[u8; 16], LeaseId>,
    /// The marked objects by their key, each with its name if it is a namespace.
    marked: HashMap<Bytes, (Begun, Option<String>)>,
    /// The marked namespaces by their name.
    namespaces: HashMap<Vec<u8>, Begun>,
}

impl Deletions {
    /// Adds the next version. Versions that cannot be undone may come in any order, but before any
    /// later version of their key.
    pub(super) fn add(&mut self, version: &Version) {
        let kv = &version.kv;
        let hash = XxHash3_128::oneshot(&kv.key).to_le_bytes();
        let previous_lease = match kv.lease {
            LeaseId::NONE => self.leases.remove(&hash),
            lease => self.leases.insert(hash, lease),
        };

        if let Some(Mark { time, namespace }) = Mark::of(&kv.value) {
            if !self.marked.contains_key(&kv.key) {
                let begun = self.begin(version, Some(time), namespace.is_some());
                if let Some(name) = &namespace {
                    self.namespaces.insert(name.clone().into(), begun.clone());
                }
                self.marked.insert(Bytes::copy_from_slice(&kv.key), (begun, namespace));
            }
            return;
        }

        let marked = self.marked.remove(&kv.key);
        if let Some((_, Some(name))) = &marked {
            self.namespaces.remove(name.as_bytes());
        }
        if kv.version == 0
            && let Some(deletion) =
                marked.map_or_else(|| self.begin(version, None, false), |(begun, _)| begun)
        {
            self.count(deletion, previous_lease.unwrap_or_default());
        }
    }

    /// The deletion that a version begins, unless the deletion of its namespace has begun before.
    fn begin(&self, version: &Version, marked_at: Option<Timestamp>, is_namespace: bool) -> Begun {
        let Version { kv, time, can_undo } = version;
        let namespace = namespace_of(&kv.key).filter(|_| !is_namespace);
        match namespace.and_then(|name| self.namespaces.get(name)) {
            Some(Some(deletion)) => Some(deletion.clone()),
            // If the namespace was marked too long ago, its objects can still come back one by one.
            _ => can_undo.then(|| Deletion {
                revision: kv.mod_revision,
                time: time.or(marked_at),
                keys: 1,
                first_key: kv.key[..].into(),
            }),
        }
    }

    fn count(&mut self, deletion: Deletion, lease: LeaseId) {
        match self.parts.last_mut() {
            Some((last, of)) if last.revision == deletion.revision && *of == lease => {
                last.keys += 1
            }
            _ => self.parts.push((deletion, lease)),
        }
    }

    /// The leases of the deleted keys, with repetitions.
    pub(super) fn leases(&self) -> impl Iterator<Item = LeaseId> {
        self.parts.iter().map(|(_, lease)| *lease)
    }

    /// The deletions, oldest first, without the keys whose lease has ended.
    pub(super) fn finish(self, lease_exists: impl Fn(LeaseId) -> bool) -> Vec<Deletion> {
        let parts = self.parts.into_iter().filter(|(_, lease)| lease_exists(*lease));
        let mut deletions: Vec<Deletion> = parts.map(|(part, _)| part).collect();
        deletions.sort_unstable_by(|a, b| {
            a.revision.cmp(&b.revision).then_with(|| a.first_key.cmp(&b.first_key))
        });
        deletions.dedup_by(|part, whole| {
            let is_same = part.revision == whole.revision;
            if is_same {
                whole.keys += part.keys;
            }
            is_same
        });
        deletions
    }
}
