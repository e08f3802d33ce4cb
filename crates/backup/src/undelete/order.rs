//! Decides in which order keys are written, so that Kubernetes neither deletes nor replaces them.
//!
//! Keys come back in the order of their creation, with three exceptions for Kubernetes' objects:
//!
//! - **An object follows its owners,** even if they have adopted it later. Otherwise the garbage
//!   collector would find no owner, and delete it.
//! - **An owner that has an owner itself settles first.** Suppose that the garbage collector sees a
//!   pod before its ReplicaSet. It then examines the ReplicaSet, still remembers that the Deployment
//!   was deleted, and deletes the ReplicaSet. So the pod belongs to a later *stage*, and there is a
//!   pause between the stages.
//! - **A namespace comes last.** Until then, controllers cannot create objects in it, which would
//!   take the place of those that are still to come.

use twox_hash::XxHash3_128;

use super::kubernetes::Metadata;

/// The longest chain of owners that is followed. This also ends a cycle.
const MAX_DEPTH: u8 = 6;

/// The owners among the keys to write. A key is known by its index in the order of creation.
#[derive(Debug, Default)]
pub(super) struct Ownership {
    /// The hash of each object's UID, with the object.
    objects: Vec<(u64, usize)>,
    /// The hash of an owner's UID, with the object that it owns.
    references: Vec<(u64, usize)>,
    namespaces: Vec<usize>,
}

/// The order of the writes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Order {
    /// The indexes of all keys.
    pub keys: Vec<usize>,
    /// The positions in `keys` at which a later stage begins, ascending.
    pub pauses: Vec<usize>,
}

/// Where a key goes.
#[derive(Clone, Copy, Debug)]
struct Place {
    /// The length of its longest chain of owners.
    depth: u8,
    /// The highest index among itself and those owners.
    follows: usize,
}

impl Ownership {
    /// Adds an object that is missing from the cluster.
    pub(super) fn add(&mut self, index: usize, metadata: &Metadata) {
        let hash = |uid: &String| XxHash3_128::oneshot(uid.as_bytes()) as u64;
        self.objects.push((hash(&metadata.uid), index));
        self.references.extend(metadata.owners.iter().map(|owner| (hash(owner), index)));
        if metadata.namespace.is_some() {
            self.namespaces.push(index);
        }
    }

    /// Orders `count` keys. Returns `None` if the order of their creation is right.
    pub(super) fn order(mut self, count: usize) -> Option<Order> {
        if self.references.is_empty() && self.namespaces.is_empty() {
            return None;
        }

        self.objects.sort_unstable();
        let find = |&(uid, dependent): &(u64, usize)| {
            let owner = self.objects.binary_search_by_key(&uid, |(uid, _)| *uid).ok()?;
            Some((self.objects[owner].1, dependent))
        };
        let edges: Vec<(usize, usize)> = self.references.iter().filter_map(find).collect();

        let mut places: Vec<Place> =
            (0..count).map(|follows| Place { depth: 0, follows }).collect();
        for _ in 0..MAX_DEPTH {
            for &(owner, dependent) in &edges {
                let Place { depth, follows } = places[owner];
                let place = &mut places[dependent];
                place.depth = place.depth.max(MAX_DEPTH.min(depth + 1));
                place.follows = place.follows.max(follows);
            }
        }

        // A namespace that owns something must precede it like any other owner.
        let mut is_last = vec![false; count];
        self.namespaces.iter().for_each(|namespace| is_last[*namespace] = true);
        edges.iter().for_each(|(owner, _)| is_last[*owner] = false);

        // The controllers of owners should have seen all dependents before they can create any.
        let last_stage = if edges.is_empty() { 0 } else { MAX_DEPTH };
        let stage = |key: usize| {
            if is_last[key] { last_stage } else { places[key].depth.saturating_sub(1) }
        };
        let mut keys: Vec<usize> = (0..count).collect();
        keys.sort_unstable_by_key(|&key| {
            (is_last[key], stage(key), places[key].follows, places[key].depth, key)
        });
        let pauses = (1..count).filter(|at| stage(keys[*at]) > stage(keys[at - 1])).collect();
        Some(Order { keys, pauses })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Orders objects that are given as `NAME` or `NAME<OWNER`. A bar stands for a pause.
    fn order(objects: &str) -> String {
        let objects: Vec<Vec<&str>> =
            objects.split(' ').map(|names| names.split('<').collect()).collect();
        let mut ownership = Ownership::default();
        for (index, names) in objects.iter().enumerate() {
            let metadata = Metadata {
                uid: names[0].to_owned(),
                owners: names[1..].iter().map(|owner| (*owner).to_owned()).collect(),
                namespace: (names[0] == "namespace").then(String::new),
                marked_at: None,
            };
            ownership.add(index, &metadata);
        }

        let Some(Order { keys, pauses }) = ownership.order(objects.len()) else {
            return "unchanged".to_owned();
        };
        let mut names: Vec<&str> = keys.iter().map(|key| objects[*key][0]).collect();
        pauses.iter().rev().for_each(|at| names.insert(*at, "|"));
        names.join(" ")
    }

    #[test]
    fn owners_come_first_and_settle_and_a_namespace_comes_last() {
        for (objects, expected) in [
            ("secret map", "unchanged"),
            (
                "namespace deployment set<deployment pod<set secret",
                "deployment set secret | pod | namespace",
            ),
            ("namespace secret", "secret namespace"),
            ("pod<set secret set", "secret set pod"),
            (
                "pod<set set<deployment deployment<operator operator",
                "operator deployment | set | pod",
            ),
            ("set<present pod<set", "set pod"),
            ("namespace secret role<namespace", "namespace secret role"),
            ("one<other other<one secret", "secret | one other"),
        ] {
            assert_eq!(order(objects), expected, "{objects}");
        }
    }
}
