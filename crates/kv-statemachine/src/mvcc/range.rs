//! Executes range requests: sorting, limits, filters and counts.

use balsa_memory_budget::Meter;
use bytes::Bytes;

use super::bulk::key_values;
use super::pages::PageEnd;
use super::rows::{Value, Version};
use super::snapshot::Snapshot;
use crate::types::error::{ExecError, KvError};
use crate::types::ids::Revision;
use crate::types::request::{RangeRequest, SortOrder, SortTarget};
use crate::types::response::RangeResponse;

/// Executes a range request, and charges each key that it buffers to `memory`.
///
/// # Errors
///
/// [`KvError::TooLarge`] if the keys do not fit in `memory`. Also fails if the revision cannot be
/// read or the disk fails.
pub(crate) fn range(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
    memory: &mut Meter,
) -> Result<RangeResponse, ExecError> {
    if request.range.is_single()
        && !has_filters(request)
        && !request.count_only
        && !request.keys_only
    {
        return get(snapshot, request, memory);
    }

    let sorts_by_value = request.sort_target == SortTarget::Value;
    let limit =
        usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let mut kept = Vec::new();
    let mut more = false;

    let mut keep_first = |kept: &mut Vec<(Bytes, Version)>, memory: &mut Meter| {
        if request.sort_order != SortOrder::None || request.sort_target != SortTarget::Key {
            sort(kept, request);
        }
        more |= kept.len() > limit;
        kept.drain(limit.min(kept.len())..)
            .for_each(|(key, version)| memory.remove(version.memory_bytes(&key)));
    };

    let count = visit_range(snapshot, request, |key, mut version| {
        if !memory.add(version.memory_bytes(&key)) {
            return Err(KvError::TooLarge.into());
        }

        if sorts_by_value {
            version.value = Value::Inline(version.value(snapshot.view)?);
        }

        kept.push((key, version));
        if kept.len() / 2 > limit {
            keep_first(&mut kept, memory);
        }
        Ok(())
    })?;

    keep_first(&mut kept, memory);

    // Values are read last, so that only the values in the response are read.
    if request.keys_only {
        kept.iter_mut().for_each(|(_, version)| version.value = Value::Inline(Bytes::new()));
    }
    let kvs = key_values(snapshot.view, kept)?;
    Ok(RangeResponse { revision: Revision(snapshot.revision), kvs, more, count })
}

/// Executes the most common request: one key with its value.
fn get(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
    memory: &mut Meter,
) -> Result<RangeResponse, ExecError> {
    let key = &request.range.key;
    let kvs = match snapshot.get(key, snapshot.resolve(request.revision.0)?)? {
        Some(version) if memory.add(version.memory_bytes(key)) => {
            vec![version.into_kv(snapshot.view, key.clone())?]
        }
        Some(_) => return Err(KvError::TooLarge.into()),
        None => Vec::new(),
    };
    Ok(RangeResponse {
        revision: Revision(snapshot.revision),
        count: kvs.len() as i64,
        kvs,
        more: false,
    })
}

/// Visits the keys that pass the filters, and stops once no further key can affect the response.
/// Returns the number of keys in the range.
pub(crate) fn visit_range(
    snapshot: Snapshot<'_>,
    request: &RangeRequest,
    mut visit: impl FnMut(Bytes, Version) -> Result<(), ExecError>,
) -> Result<i64, ExecError> {
    let revision = snapshot.resolve(request.revision.0)?;

    if request.count_only {
        return Ok(snapshot.count(&request.range, revision)? as i64);
    }

    let limit = usize::try_from(request.limit).unwrap_or(0);
    let plan = ScanPlan::new(request, snapshot.is_latest(revision));

    // Read one key past the limit to find out whether there are more.
    let mut wanted =
        if limit == 0 || plan == ScanPlan::Everything { usize::MAX } else { limit + 1 };
    let keys = match plan {
        ScanPlan::Backwards => snapshot.latest_descending(&request.range),
        _ => snapshot.first_keys(&request.range, revision, wanted)?,
    };

    let mut seen = 0;
    let mut page_end = None;
    for found in keys {
        let (key, version) = found?;
        if let Some(version) = select(version, request) {
            wanted -= 1;
            if wanted == 1 && plan == ScanPlan::Forwards {
                page_end = Some(PageEnd { key: key.clone(), preceding: seen });
            }
            visit(key, version)?;
            if wanted == 0 {
                return Ok(snapshot.count_for_page(&request.range, revision, page_end)? as i64);
            }
        }
        seen += 1;
    }
    Ok(seen as i64)
}

/// Applies a request's filters and `keys_only` to a version. Returns `None` if a filter excludes
/// the version.
pub(crate) fn select(version: Version, request: &RangeRequest) -> Option<Version> {
    if !passes(&version, request) {
        return None;
    }
    if request.keys_only && request.sort_target != SortTarget::Value {
        // Keep the lease id. etcd 3.7 omits it along with the value, but earlier versions return
        // it, and clients rely on that.
        return Some(version.without_value());
    }
    Some(version)
}

/// The order in which keys are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanPlan {
    /// Ascending, up to the limit.
    Forwards,
    /// Descending, up to the limit.
    Backwards,
    /// All keys, because they must be sorted or filtered before the limit applies.
    Everything,
}

impl ScanPlan {
    fn new(request: &RangeRequest, at_latest: bool) -> ScanPlan {
        match (request.sort_order, request.sort_target) {
            // If a request has a sort target but no sort order and no filter, etcd applies the
            // limit first and sorts afterwards. A forward scan up to the limit does the same.
            (SortOrder::None, SortTarget::Key) | (SortOrder::Ascend, SortTarget::Key) => {
                ScanPlan::Forwards
            }
            (SortOrder::None, _) if !has_filters(request) => ScanPlan::Forwards,
            (SortOrder::Descend, SortTarget::Key) if at_latest && !request.range.is_single() => {
                ScanPlan::Backwards
            }
            _ => ScanPlan::Everything,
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
    let within = |value: i64, min: Revision, max: Revision| {
        (min == 0 || min <= value) && (max == 0 || max >= value)
    };
    within(version.written.main, request.min_mod_revision, request.max_mod_revision)
        && within(version.create, request.min_create_revision, request.max_create_revision)
}

fn sort(kept: &mut [(Bytes, Version)], request: &RangeRequest) {
    let descending = request.sort_order == SortOrder::Descend;
    kept.sort_by(|a, b| {
        let ((a_key, a), (b_key, b)) = if descending { (b, a) } else { (a, b) };
        match request.sort_target {
            SortTarget::Key => a_key.cmp(b_key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create.cmp(&b.create),
            SortTarget::Mod => a.written.main.cmp(&b.written.main),
            SortTarget::Value => match (&a.value, &b.value) {
                (Value::Inline(a), Value::Inline(b)) => a.cmp(b),
                _ => unreachable!("values are read before they are sorted"),
            },
        }
    });
}
