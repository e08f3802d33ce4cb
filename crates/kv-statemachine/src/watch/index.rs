//! An interval tree: finds the key ranges that contain a key.
//!
//! This is an AVL tree ordered by the start of the range, in which each node stores the greatest
//! range end in its subtree (Cormen et al., "Introduction to Algorithms", section 14.3). A search
//! skips every subtree whose ranges all end before the key or start after it. It therefore visits
//! O(log n) nodes, plus O(log n) for each match.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use bytes::Bytes;

use crate::types::request::KeyRange;

/// A map from key ranges to values. Each value also has a unique number, so several values can have
/// the same range.
pub(super) struct IntervalTree<V>(Link<V>);

type Link<V> = Option<Box<Node<V>>>;

/// The start of a range, and the number of its value.
type NodeKey = (Bytes, u64);

struct Node<V> {
    place: NodeKey,
    end: IntervalEnd,
    value: V,
    /// The greatest end in this subtree.
    max_end: IntervalEnd,
    height: u8,
    /// The left and the right subtree.
    children: [Link<V>; 2],
}

/// The first key after a range.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum IntervalEnd {
    Before(Bytes),
    Unbounded,
}

impl<V> Default for IntervalTree<V> {
    fn default() -> IntervalTree<V> {
        IntervalTree(None)
    }
}

impl<V> IntervalTree<V> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Adds a value. `number` must be unique.
    pub(crate) fn insert(&mut self, range: &KeyRange, number: u64, value: V) {
        let end = match range.end() {
            _ if range.is_single() => IntervalEnd::Before([&range.key[..], &[0]].concat().into()),
            Some(_) => IntervalEnd::Before(range.range_end.clone()),
            None => IntervalEnd::Unbounded,
        };
        let place = (range.key.clone(), number);
        let max_end = end.clone();
        let node = Node { place, end, value, max_end, height: 1, children: [None, None] };
        insert(&mut self.0, Box::new(node));
    }

    /// Removes a value, if it is present.
    pub(crate) fn remove(&mut self, range: &KeyRange, number: u64) {
        remove(&mut self.0, &(range.key.clone(), number));
    }

    /// Visits the values whose ranges contain a key, until `visit` breaks.
    pub(crate) fn containing(
        &self,
        key: &[u8],
        visit: &mut impl FnMut(&V) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        containing(&self.0, key, visit)
    }

    /// Removes all values and returns them.
    pub(crate) fn take(&mut self) -> Vec<V> {
        let mut values = Vec::new();
        let mut nodes = Vec::from_iter(self.0.take());
        while let Some(node) = nodes.pop() {
            values.push(node.value);
            nodes.extend(node.children.into_iter().flatten());
        }
        values
    }
}

impl IntervalEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            IntervalEnd::Before(end) => key < end.as_ref(),
            IntervalEnd::Unbounded => true,
        }
    }
}

fn containing<V>(
    link: &Link<V>,
    key: &[u8],
    visit: &mut impl FnMut(&V) -> ControlFlow<()>,
) -> ControlFlow<()> {
    if let Some(node) = link.as_ref().filter(|node| node.max_end.is_after(key)) {
        containing(&node.children[0], key, visit)?;
        if node.place.0.as_ref() <= key {
            if node.end.is_after(key) {
                visit(&node.value)?;
            }
            containing(&node.children[1], key, visit)?;
        }
    }
    ControlFlow::Continue(())
}

fn insert<V>(link: &mut Link<V>, new: Box<Node<V>>) {
    let Some(node) = link else {
        *link = Some(new);
        return;
    };
    insert(&mut node.children[usize::from(new.place > node.place)], new);
    rebalance(node);
}

fn remove<V>(link: &mut Link<V>, place: &NodeKey) {
    let Some(node) = link else { return };
    match place.cmp(&node.place) {
        Ordering::Equal => match take_first(&mut node.children[1]) {
            Some(mut successor) => {
                successor.children = std::mem::take(&mut node.children);
                *node = successor;
            }
            None => {
                *link = node.children[0].take();
                return;
            }
        },
        order => remove(&mut node.children[usize::from(order.is_gt())], place),
    }

    rebalance(node);
}

fn take_first<V>(link: &mut Link<V>) -> Link<V> {
    let node = link.as_mut()?;
    if let Some(first) = take_first(&mut node.children[0]) {
        rebalance(node);
        return Some(first);
    }
    let right = node.children[1].take();
    std::mem::replace(link, right)
}

impl<V> Node<V> {
    fn heights(&self) -> [u8; 2] {
        self.children.each_ref().map(|child| child.as_ref().map_or(0, |child| child.height))
    }

    fn update(&mut self) {
        let [left, right] = self.heights();
        self.height = 1 + left.max(right);
        let ends = self.children.iter().flatten().map(|child| &child.max_end);
        let max_end = ends.fold(&self.end, Ord::max);
        if *max_end != self.max_end {
            self.max_end = max_end.clone();
        }
    }
}

/// Restores the balance of a node after the height of one subtree has changed by one.
fn rebalance<V>(node: &mut Box<Node<V>>) {
    let [left, right] = node.heights();
    let taller = usize::from(right > left);
    match &mut node.children[taller] {
        Some(child) if left.abs_diff(right) > 1 => {
            if child.heights()[1 - taller] > child.heights()[taller] {
                rotate(child, 1 - taller);
            }
            rotate(node, taller);
        }
        _ => node.update(),
    }
}

/// Makes the child on one side the root of the subtree.
fn rotate<V>(root: &mut Box<Node<V>>, side: usize) {
    let mut child = root.children[side].take().expect("the taller side has a child");
    root.children[side] = child.children[1 - side].take();
    root.update();
    let former_root = std::mem::replace(root, child);
    root.children[1 - side] = Some(former_root);
    root.update();
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use balsa_kv_model::random;
    use balsa_raft_core::Random;

    use super::*;

    #[test]
    fn it_finds_what_a_linear_search_finds() {
        for seed in 0..50 {
            let mut rng = Random::new(seed);
            let mut tree = IntervalTree::default();
            let mut all = BTreeMap::new();
            for number in 0..300 {
                // In a unit test, the model's types come from another build of this crate.
                let range = random::key_range(&mut rng);
                let range = KeyRange::between(range.key, range.range_end);
                tree.insert(&range, number, number);
                all.insert(number, range);
                if let Some((number, range)) = all.remove_entry(&rng.below(number + 1)) {
                    tree.remove(&range, number);
                }
                let key = random::key(&mut rng);
                let mut found = Vec::new();
                let _ = tree.containing(&key, &mut |number| {
                    found.push(*number);
                    ControlFlow::Continue(())
                });
                found.sort_unstable();
                let expected = all.iter().filter(|(_, range)| {
                    if range.is_single() { range.key == key } else { range.contains(&key) }
                });
                assert!(expected.map(|(number, _)| number).eq(&found), "seed {seed}");
            }
            assert_eq!(tree.take().len(), all.len(), "seed {seed}");
        }
    }

    #[test]
    fn a_search_skips_the_ranges_of_other_keys() {
        let mut tree = IntervalTree::default();
        for number in 0..1000 {
            let range = KeyRange::between(format!("{number:03}/b"), format!("{number:03}/x"));
            tree.insert(&range, number, ());
        }

        // Make the earlier nodes match if the search reaches them. `max_end` still guides it.
        let mut nodes = Vec::from_iter(tree.0.as_mut());
        while let Some(node) = nodes.pop() {
            node.end = IntervalEnd::Unbounded;
            nodes.extend(node.children.iter_mut().flatten());
        }

        for number in 0..1000 {
            let mut reached = 0;
            let _ = tree.containing(format!("{number:03}/c").as_bytes(), &mut |()| {
                reached += 1;
                ControlFlow::Continue(())
            });
            assert!((1..=10).contains(&reached), "{reached} nodes for key {number}");
        }
    }

    #[test]
    fn it_stays_balanced() {
        let range = |number: u64| KeyRange::single(number.to_be_bytes().to_vec());
        let mut tree = IntervalTree::default();
        (0..1 << 14).for_each(|number| tree.insert(&range(number), number, ()));
        assert_eq!(tree.0.as_ref().map(|root| root.height), Some(15));
        (0..1 << 14).skip(100).for_each(|number| tree.remove(&range(number), number));
        assert!(tree.0.is_some_and(|root| root.height <= 9));
    }
}
