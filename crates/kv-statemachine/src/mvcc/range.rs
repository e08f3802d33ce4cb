//! Executes range requests: sorting, limits, filters and counts.

use budget::Meter;
use bytes::Bytes;

use super::rows::Version;
use super::snapshot::Snapshot;
use crate::types::error::{Failed, KvError};
use crate::types::request::{RangeRequest, SortOrder, SortTarget};
use crate::types::response::{KeyValue, RangeResponse};

/// Executes a range request. Counts each key that it keeps in `memory`.
///
/// # Errors
///
/// Also [`KvError::TooLarge`] if `memory` fails.
pub(crate) fn range(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
    memory: &mut Meter,
) -> Result<RangeResponse, Failed> {
    let mut kvs = Vec::new();
    let sorts_by_value = request.sort_target == SortTarget::Value;
    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let mut more = false;
    let mut keep_first = |kvs: &mut Vec<KeyValue>, memory: &mut Meter| {
        if request.sort_order != SortOrder::None || request.sort_target != SortTarget::Key {
            sort(kvs, request);
        }
        more |= kvs.len() > limit;
        kvs.drain(limit.min(kvs.len())..).for_each(|kv| memory.remove(kv.memory_bytes()));
    };
    let count = visit_range(snapshot, request, |mut kv| {
        if request.keys_only && !sorts_by_value {
            // etcd 3.7 omits the lease too, because it serves such requests from its key index.
            (kv.value, kv.lease) = (Bytes::new(), 0);
        }
        let fits = memory.add(kv.memory_bytes());
        kvs.push(kv);
        if !fits {
            return Err(KvError::TooLarge.into());
        }
        if kvs.len() / 2 > limit {
            keep_first(&mut kvs, memory);
        }
        Ok(())
    })?;
    keep_first(&mut kvs, memory);
    if request.keys_only && sorts_by_value {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    Ok(RangeResponse { revision: snapshot.revision, kvs, more, count })
}

/// Visits the keys that pass the filters, as far as the response may need them. Returns the number
/// of keys in the range.
pub(crate) fn visit_range(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
    mut visit: impl FnMut(KeyValue) -> Result<(), Failed>,
) -> Result<i64, Failed> {
    let revision = snapshot.resolve(request.revision)?;
    let count = || Ok(snapshot.count(&request.range, revision)? as i64);
    if request.count_only {
        return count();
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let plan = Plan::of(request, revision == snapshot.revision);
    let keys = match plan {
        Plan::Backwards => snapshot.latest_descending(&request.range),
        _ => snapshot.keys(&request.range, revision)?,
    };
    // Read one key past the limit to find out whether there are more.
    let mut wanted = if limit == 0 || plan == Plan::Everything { usize::MAX } else { limit + 1 };
    let mut seen = 0;
    for found in keys {
        let (key, version) = found?;
        seen += 1;
        if passes(&version, request) {
            visit(version.to_kv(&key))?;
            wanted -= 1;
            if wanted == 0 {
                return count();
            }
        }
    }
    Ok(seen)
}

/// The order in which keys are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plan {
    /// Ascending, up to the limit.
    Forwards,
    /// Descending, up to the limit.
    Backwards,
    /// All keys, because they must be sorted or filtered before the limit applies.
    Everything,
}

impl Plan {
    fn of(request: &RangeRequest, at_latest: bool) -> Plan {
        match (request.sort_order, request.sort_target) {
            // As in etcd: without a sort order or filter, the limit applies before sorting by any
            // target.
            (SortOrder::None, SortTarget::Key) | (SortOrder::Ascend, SortTarget::Key) => {
                Plan::Forwards
            }
            (SortOrder::None, _) if !has_filters(request) => Plan::Forwards,
            (SortOrder::Descend, SortTarget::Key) if at_latest && !request.range.is_single() => {
                Plan::Backwards
            }
            _ => Plan::Everything,
        }
    }
}

fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}

fn passes(version: &Version, request: &RangeRequest) -> bool {
    let within =
        |value: i64, min: i64, max: i64| (min == 0 || value >= min) && (max == 0 || value <= max);
    within(version.written.main, request.min_mod_revision, request.max_mod_revision)
        && within(version.create, request.min_create_revision, request.max_create_revision)
}

fn sort(kvs: &mut [KeyValue], request: &RangeRequest) {
    let descending = request.sort_order == SortOrder::Descend;
    kvs.sort_by(|a, b| {
        let (a, b) = if descending { (b, a) } else { (a, b) };
        match request.sort_target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        }
    });
}
