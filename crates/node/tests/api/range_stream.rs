//! Tests of `RangeStream`, which returns a range in chunks, one per message.

use balsa_node::api::ServerConfig;
use balsa_proto::etcdserverpb as wire;
use futures_util::future::try_join_all;
use tonic::{Code, Status};

use super::support::{TestServer, get};

const KEYS: usize = 300;

/// A server whose store has the keys `k000` to `k299`.
async fn filled() -> TestServer {
    // With this limit, a chunk has at most about 20 keys.
    let server =
        TestServer::with(ServerConfig { request_bytes: 2500, ..ServerConfig::default() }).await;
    let puts = (0..KEYS).map(|number| server.client.put(format!("k{number:03}"), vec![7; 100]));
    try_join_all(puts).await.expect("put");
    server
}

/// A request for all keys with the prefix `k`.
fn all() -> wire::RangeRequest {
    wire::RangeRequest { range_end: "l".into(), ..get("k") }
}

async fn chunks(
    server: &TestServer,
    request: wire::RangeRequest,
) -> Result<Vec<wire::RangeResponse>, Status> {
    let mut stream = server.kv().await.range_stream(request).await?.into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await? {
        chunks.push(chunk.range_response.expect("chunk has a response"));
    }
    Ok(chunks)
}

#[tokio::test]
async fn the_chunks_add_up_to_the_range() {
    let server = filled().await;
    let whole = server.kv().await.range(all()).await.expect("range").into_inner();
    let chunks = chunks(&server, all()).await.expect("stream range");
    assert_eq!(chunks[0].kvs.len(), 10, "the first chunk is small");
    assert!(chunks.len() > 10, "the range spans many chunks");
    let (last, others) = chunks.split_last().expect("at least one chunk");
    for chunk in others {
        assert_eq!((&chunk.header, chunk.count, chunk.more), (&None, 0, false));
    }
    assert_eq!((last.count, last.more, &last.header), (KEYS as i64, false, &whole.header));
    let together: Vec<_> = chunks.into_iter().flat_map(|chunk| chunk.kvs).collect();
    assert_eq!(together, whole.kvs);
}

#[tokio::test]
async fn limits_counts_and_old_revisions_work_as_in_a_range() {
    let server = filled().await;
    let limited = wire::RangeRequest { limit: 25, ..all() };
    let found = chunks(&server, limited).await.expect("stream range");
    assert_eq!(found.iter().map(|chunk| chunk.kvs.len()).collect::<Vec<_>>(), [10, 15]);
    assert_eq!((found[1].count, found[1].more), (KEYS as i64, true));
    let counted = wire::RangeRequest { count_only: true, ..all() };
    let found = chunks(&server, counted).await.expect("stream range");
    assert_eq!(found.len(), 1);
    assert_eq!((found[0].count, found[0].kvs.len()), (KEYS as i64, 0));
    // The first key was written in revision 2, so revision 12 has 11 keys.
    let old = wire::RangeRequest { revision: 12, ..all() };
    let found = chunks(&server, old).await.expect("stream range");
    let last = found.last().expect("at least one chunk");
    assert_eq!(found.iter().map(|chunk| chunk.kvs.len()).sum::<usize>(), 11);
    assert_eq!(
        last.header.expect("response has a header").revision,
        KEYS as i64 + 1,
        "the newest revision"
    );
    let nothing = wire::RangeRequest { key: "x".into(), ..Default::default() };
    let found = chunks(&server, nothing).await.expect("stream range");
    assert_eq!((found.len(), found[0].count, found[0].header.is_some()), (1, 0, true));
}

/// Keys sorted by a field other than the key arrive in the same order as from `Range`. The sort
/// targets are version (1), mod revision (3) and value (4).
#[tokio::test]
async fn other_sort_orders_work_as_in_a_range() {
    let server = filled().await;
    // The first key now has the highest version, revision and value.
    server.client.put("k000", "again").await.expect("put");
    for (sort_target, limit) in [(1, 0), (3, 0), (4, 0), (3, 25)] {
        let request = wire::RangeRequest { sort_target, limit, ..all() };
        let whole = server.kv().await.range(request.clone()).await.expect("range");
        let chunks = chunks(&server, request).await.expect("stream range");
        let together: Vec<_> = chunks.into_iter().flat_map(|chunk| chunk.kvs).collect();
        assert_eq!(together, whole.into_inner().kvs, "by {sort_target}, limit {limit}");
        // With a limit, the response ends before this key.
        let is_last = together.last().is_some_and(|kv| kv.key == "k000");
        assert_eq!(is_last, limit == 0, "by {sort_target}, limit {limit}");
    }
}

#[tokio::test]
async fn unsupported_options_are_rejected() {
    let server = TestServer::start().await;
    let descending = wire::RangeRequest { sort_order: 2, ..all() };
    let rejected = chunks(&server, descending).await.expect_err("option cannot be streamed");
    assert_eq!(rejected.code(), Code::Unimplemented);
    assert_eq!(rejected.message(), "RangeStream does not support custom sort orders");
    let filtered = wire::RangeRequest { min_mod_revision: 1, ..all() };
    let rejected = chunks(&server, filtered).await.expect_err("option cannot be streamed");
    assert_eq!(rejected.message(), "RangeStream does not support revision filters");
    let future = wire::RangeRequest { revision: 99, ..all() };
    let rejected = chunks(&server, future).await.expect_err("a future revision");
    assert_eq!(rejected.code(), Code::OutOfRange);
}
