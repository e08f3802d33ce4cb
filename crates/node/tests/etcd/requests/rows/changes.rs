//! Test cases with puts, deletions and compactions.

use balsa_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};

use super::Row;

/// The size limit of a request, in bytes.
const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// The size limit of a message, in bytes.
const MAX_MESSAGE_BYTES: usize = MAX_REQUEST_BYTES + (512 << 10);
/// The margin between a limit and the sizes below, in bytes. It exceeds the overhead of the tags,
/// the lengths and the other field.
const MARGIN: usize = 256;

/// All test cases of this file.
pub(super) fn rows() -> Vec<Row> {
    [puts(), deletions(), compactions()].concat()
}

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn puts() -> Vec<Row> {
    let of_size = |key: usize, value: usize| PutRequest {
        key: vec![b'k'; key].into(),
        value: vec![b'v'; value].into(),
        ..Default::default()
    };
    let rows = [
        ("no key", put("", "1")),
        ("nothing at all", put("", "")),
        (
            "no key and a value beside ignore_value",
            PutRequest { ignore_value: true, ..put("", "1") },
        ),
        ("a value beside ignore_value", PutRequest { ignore_value: true, ..put("a", "1") }),
        (
            "a lease beside ignore_lease",
            PutRequest { ignore_lease: true, lease: 7, ..put("a", "1") },
        ),
        ("a value and a lease beside both", {
            PutRequest { ignore_value: true, ignore_lease: true, lease: 7, ..put("a", "1") }
        }),
        ("ignore_value of a missing key", PutRequest { ignore_value: true, ..put("nowhere", "") }),
        ("ignore_lease of a missing key", PutRequest { ignore_lease: true, ..put("nowhere", "1") }),
        ("ignore_value of a deleted key", PutRequest { ignore_value: true, ..put("b", "") }),
        ("ignore_value and a lease", PutRequest { ignore_value: true, lease: 7, ..put("a", "") }),
        ("ignore_value of a missing key and a lease", {
            PutRequest { ignore_value: true, lease: 7, ..put("nowhere", "") }
        }),
        ("ignore_value and prev_kv", {
            PutRequest { ignore_value: true, prev_kv: true, ..put("a", "") }
        }),
        ("an unknown lease", PutRequest { lease: 7, ..put("a", "1") }),
        ("a lease below zero", PutRequest { lease: -1, ..put("a", "1") }),
        ("prev_kv of a missing key", PutRequest { prev_kv: true, ..put("nowhere/else", "1") }),
        ("a value just small enough", of_size(1, MAX_REQUEST_BYTES - MARGIN)),
        ("a value just too large", of_size(1, MAX_REQUEST_BYTES + MARGIN)),
        ("a key just small enough", of_size(MAX_REQUEST_BYTES - MARGIN, 1)),
        ("a key just too large", of_size(MAX_REQUEST_BYTES + MARGIN, 1)),
        ("too large, and no key", of_size(0, MAX_REQUEST_BYTES + MARGIN)),
        ("a message just small enough", of_size(1, MAX_MESSAGE_BYTES - MARGIN)),
        // The key, the tags and the lengths need seven bytes.
        ("a message two bytes below the limit", of_size(1, MAX_MESSAGE_BYTES - 9)),
        ("a message far too large", of_size(1, 8 << 20)),
    ];
    let rows = rows.into_iter();
    rows.map(|(name, request)| Row::kv(format!("put: {name}"), "Put", &request)).collect()
}

fn deletions() -> Vec<Row> {
    let delete = |key: &'static str, end: &'static str| DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: true,
    };
    let rows = [
        ("no key", delete("", "")),
        ("no key but an end", delete("", "z")),
        ("a key that is not there", delete("nowhere/at/all", "")),
        ("an end below the key", delete("c", "a")),
        ("an end at the key", delete("a", "a")),
    ];
    let rows = rows.into_iter();
    rows.map(|(name, request)| Row::kv(format!("delete: {name}"), "DeleteRange", &request))
        .collect()
}

fn compactions() -> Vec<Row> {
    let revisions = [i64::MIN, -1, 0, 1, 3, 4, 5, 5, 999, i64::MAX];
    let row = |revision| {
        let request = CompactionRequest { revision, physical: false };
        Row::kv(format!("compact at {revision}"), "Compact", &request)
    };
    revisions.into_iter().map(row).collect()
}
