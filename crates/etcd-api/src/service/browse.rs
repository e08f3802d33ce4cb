//! The methods of `Monitor` that browse the keys: `List`, `Search` and `History`.

use balsa_kv_service::server::BrowsePage;
use balsa_kv_statemachine::KeyRange;
use balsa_kv_statemachine::browse::{Child, Cursor, Match, Query, VersionInfo};
use balsa_proto::balsa::monitor::v1 as wire;
use tonic::Status;

use super::{CallContext, consistency};
use crate::status;

/// The default and the maximum number of results in a page.
const DEFAULT_LIMIT: u32 = 100;
const MAX_LIMIT: u32 = 1000;
/// The maximum length of the text of a search, in bytes.
const MAX_TEXT_BYTES: usize = 1024;

pub(crate) async fn list(
    context: CallContext,
    request: wire::ListRequest,
) -> Result<wire::ListResponse, Status> {
    let wire::ListRequest { prefix, start, limit, revision, serializable } = request;
    context.describe(&KeyRange::prefix(prefix.clone()));

    let cursor = Cursor { start, limit: page_size(limit), revision };
    let result = context.backend.serve_level(prefix, cursor, consistency(serializable)).await;
    let BrowsePage { page, revision, oldest_revision } =
        context.hold(result.map_err(status::from_error)?);

    let children = page.children.into_iter().map(|(key, child)| match child {
        Child::Key(info) => wire::Child { key, keys: 0, version: Some(version(info)) },
        Child::Directory { keys } => wire::Child { key, keys, version: None },
    });

    Ok(wire::ListResponse {
        revision,
        oldest_revision,
        children: children.collect(),
        next: page.next.unwrap_or_default(),
        keys: page.keys,
    })
}

pub(crate) async fn search(
    context: CallContext,
    request: wire::SearchRequest,
) -> Result<wire::SearchResponse, Status> {
    let wire::SearchRequest { prefix, start, revision, text, in_values, ignore_case, .. } = request;
    if !(1..=MAX_TEXT_BYTES).contains(&text.len()) {
        let message = format!("the text of a search must have 1 to {MAX_TEXT_BYTES} bytes");
        return Err(Status::invalid_argument(message));
    }

    context.describe(&KeyRange::prefix(prefix.clone()));
    let query = Query { text, in_values, ignore_case };
    let cursor = Cursor { start, limit: page_size(request.limit), revision };

    let read =
        context.backend.serve_search(prefix, query, cursor, consistency(request.serializable));
    let BrowsePage { page, revision, .. } = context.hold(read.await.map_err(status::from_error)?);

    let matches = page.matches.into_iter().map(|Match { key, version: info, excerpt }| {
        wire::Match { key, version: Some(version(info)), excerpt }
    });
    Ok(wire::SearchResponse {
        revision,
        matches: matches.collect(),
        next: page.next.unwrap_or_default(),
        examined: page.examined,
        remaining: page.remaining,
    })
}

pub(crate) async fn history(
    context: CallContext,
    request: wire::HistoryRequest,
) -> Result<wire::HistoryResponse, Status> {
    let wire::HistoryRequest { key, limit, revision, serializable } = request;
    context.describe(&KeyRange::single(key.clone()));

    let read =
        context.backend.serve_history(key, revision, page_size(limit), consistency(serializable));
    let BrowsePage { page, revision, oldest_revision } =
        context.hold(read.await.map_err(status::from_error)?);

    Ok(wire::HistoryResponse {
        revision,
        oldest_revision,
        versions: page.versions.into_iter().map(version).collect(),
        next: page.next.unwrap_or_default(),
    })
}

fn page_size(limit: u32) -> usize {
    (if limit == 0 { DEFAULT_LIMIT } else { limit.min(MAX_LIMIT) }) as usize
}

fn version(info: VersionInfo) -> wire::Version {
    let VersionInfo { mod_revision, version, lease, value_bytes } = info;
    wire::Version { mod_revision, version, lease: lease.0, value_bytes }
}
