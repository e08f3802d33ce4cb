//! How usage is summarized by prefix.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use balsa_kv_statemachine::{PrefixCounter, PrefixSummary, PrefixUsage};
use proptest::collection::btree_map;
use proptest::prelude::*;

fn count<'a>(keys: impl IntoIterator<Item = (&'a str, u64)>) -> PrefixSummary {
    let mut counter = PrefixCounter::default();
    keys.into_iter().for_each(|(key, amount)| counter.add(key.as_bytes(), amount));
    counter.finish()
}

fn shown(list: &[PrefixUsage]) -> Vec<String> {
    let show = |usage: &PrefixUsage| {
        format!("{} {} {}", usage.prefix.escape_ascii(), usage.keys, usage.amount)
    };
    list.iter().map(show).collect()
}

#[test]
fn the_dominant_prefix_is_split() {
    let keys = [
        ("/other/a", 5),
        ("/registry/events/a/1", 24),
        ("/registry/events/b/1", 21),
        ("/registry/pods/a/1", 49),
        ("/registry/version", 1),
    ];
    let summary = count(keys);
    assert_eq!((summary.total().keys, summary.total().amount), (5, 100));
    let expected = ["/registry/pods/ 1 49", "/registry/events/ 2 45", "/other/ 1 5"];
    assert_eq!(shown(&summary.list(1))[..3], expected);
    assert_eq!(shown(&summary.list(1))[3..], ["/registry/ 1 1"]);
    let deeper = summary.list(2);
    assert_eq!(
        shown(&deeper)[..3],
        ["/registry/pods/a/ 1 49", "/registry/events/a/ 1 24", "/registry/events/b/ 1 21"]
    );
    assert_eq!(deeper, summary.list(2), "nothing is consumed");
}

#[test]
fn keys_without_a_separator_share_the_empty_prefix() {
    assert_eq!(shown(&count([("a", 1), ("b", 2)]).list(1)), [" 2 3"]);
    assert_eq!(shown(&count([]).list(1)), Vec::<String>::new());
    assert_eq!(shown(&count([("user:1", 1), ("user:2", 2)]).list(1)), ["user: 2 3"]);
}

/// The prefix that a key counts toward, by the definition of the list. `base` is the longest
/// prefix with more than half of the total.
fn expected_prefix(key: &[u8], base: &[u8], depth: usize) -> Vec<u8> {
    let is_end = |at: &usize| b"/:".contains(&key[at - 1]);
    let prefixes: Vec<&[u8]> = (1..=key.len()).filter(is_end).map(|end| &key[..end]).collect();
    let shared = prefixes.iter().take_while(|prefix| base.starts_with(prefix)).count();
    let levels = if key.starts_with(base) { depth } else { 1 };
    let within = &prefixes[..prefixes.len().min(shared + levels)];
    within.last().map_or(Vec::new(), |prefix| prefix.to_vec())
}

proptest! {
    #[test]
    fn lists_match_their_definition(
        keys in btree_map("[ab/:]{1,7}", 1..50_u64, 0..30),
        depth in 1..4_usize,
    ) {
        let summary = count(keys.iter().map(|(key, amount)| (key.as_str(), *amount)));
        let amount_of = |prefix: &str| -> u64 {
            let within = keys.iter().filter(|(key, _)| key.starts_with(prefix));
            within.map(|(_, amount)| amount).sum()
        };
        let prefixes = keys.keys().flat_map(|key| (1..=key.len()).map(|end| &key[..end]));
        let base = prefixes
            .filter(|prefix| prefix.ends_with(['/', ':']))
            .filter(|prefix| amount_of(prefix) * 2 > amount_of(""))
            .max_by_key(|prefix| prefix.len());
        let mut expected = BTreeMap::<Vec<u8>, (u64, u64)>::new();
        for (key, amount) in &keys {
            let prefix = expected_prefix(key.as_bytes(), base.unwrap_or("").as_bytes(), depth);
            let usage = expected.entry(prefix).or_default();
            *usage = (usage.0 + 1, usage.1 + amount);
        }
        let list = summary.list(depth);
        prop_assert!(list.is_sorted_by_key(|usage| Reverse(usage.amount)));
        let found = list.into_iter().map(|usage| (usage.prefix.to_vec(), (usage.keys, usage.amount)));
        prop_assert_eq!(found.collect::<BTreeMap<_, _>>(), expected);
    }
}
