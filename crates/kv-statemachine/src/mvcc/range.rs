//! Executes range requests: sorting, limits, filters and counts.

use bytes::Bytes;

use super::rows::Version;
use super::snapshot::{Keys, ReadBudget, Snapshot, read_within};
use crate::types::error::{Failed, KvError};
use crate::types::limits::{READ_ROW_OVERHEAD, SMALL_READ_BYTES};
use crate::types::request::{RangeRequest, SortOrder, SortTarget};
use crate::types::response::{KeyValue, RangeResponse};

/// A range that reads more keys than this is not small.
const FEW_KEYS: i64 = 64;

/// Executes a range request, or returns `None` if it might be expensive.
pub(crate) fn range_if_small(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
) -> Result<Option<RangeResponse>, Failed> {
    let at_latest = snapshot.resolve(request.revision)? == snapshot.revision;
    let stops_early = (1..=FEW_KEYS).contains(&request.limit)
        && !has_filters(request)
        && Plan::of(request, at_latest) != Plan::Everything;
    // At the latest revision a count reads few keys, because the index has sums for whole buckets
    // of up to 256 adjacent keys.
    let reads_few = at_latest && (request.count_only || stops_early);
    if !request.range.is_single() && !reads_few {
        return Ok(None);
    }
    // Even a few keys may have large values, hence the budget. The count is exempt: it reads at
    // most the two buckets at the edges of the range, and retains none of their keys.
    let budget = &mut ReadBudget::of(SMALL_READ_BYTES);
    let read = |limited: Snapshot<'_>| range_and_count(limited, snapshot, request);
    match read_within(snapshot, budget, READ_ROW_OVERHEAD, read) {
        Err(Failed::Request(KvError::TooLarge)) => Ok(None),
        response => response.map(Some),
    }
}

/// Executes a range request.
pub(crate) fn range(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
) -> Result<RangeResponse, Failed> {
    range_and_count(snapshot, snapshot, request)
}

/// Reads the keys from `snapshot`, which may have a read budget, and counts them in `unlimited`,
/// the same state without a budget.
fn range_and_count(
    snapshot: Snapshot<'_>,
    unlimited: Snapshot<'_>,
    request: &RangeRequest,
) -> Result<RangeResponse, Failed> {
    let revision = snapshot.resolve(request.revision)?;
    let mut response = RangeResponse { revision: snapshot.revision, ..RangeResponse::default() };
    if request.count_only {
        response.count = unlimited.count(&request.range, revision)? as i64;
        return Ok(response);
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let plan = Plan::of(request, revision == snapshot.revision);
    let mut keys = match plan {
        Plan::Backwards => snapshot.latest_descending(&request.range),
        _ => snapshot.keys(&request.range, revision)?,
    };
    // Read one key past the limit to find out whether there are more.
    let wanted = if limit == 0 || plan == Plan::Everything { usize::MAX } else { limit + 1 };
    let seen = collect(&mut keys, request, wanted, &mut response.kvs)?;
    let exhausted = response.kvs.len() < wanted;
    if request.sort_order != SortOrder::None || request.sort_target != SortTarget::Key {
        sort(&mut response.kvs, request);
    }
    if limit > 0 && response.kvs.len() > limit {
        response.kvs.truncate(limit);
        response.more = true;
    }
    response.count =
        if exhausted { seen as i64 } else { unlimited.count(&request.range, revision)? as i64 };
    if request.keys_only {
        response.kvs.iter_mut().for_each(|kv| strip(kv, request.sort_target));
    }
    Ok(response)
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

/// Collects keys that pass the filters until there are `wanted`. Returns how many keys it read.
fn collect(
    keys: &mut Keys<'_>,
    request: &RangeRequest,
    wanted: usize,
    kvs: &mut Vec<KeyValue>,
) -> Result<usize, Failed> {
    let mut seen = 0;
    while kvs.len() < wanted {
        let Some(found) = keys.next() else { break };
        let (key, version): (Bytes, Version) = found?;
        seen += 1;
        if passes(&version, request) {
            kvs.push(version.to_kv(&key));
        }
    }
    Ok(seen)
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

/// Strips the value, and also the lease unless the values were needed for sorting. etcd 3.7 does
/// the same, because it serves such requests from its key index.
fn strip(kv: &mut KeyValue, target: SortTarget) {
    kv.value = Bytes::new();
    if target != SortTarget::Value {
        kv.lease = 0;
    }
}
