//! Tests that Balsa responds to invalid and unusual requests as etcd does.
//!
//! All test cases (`rows`) are sent in order to a fresh etcd node, and then to a fresh Balsa node
//! with the same ids and flags. HTTP status, gRPC code, message and content must be equal,
//! except for the [`differences`]. A long test does the same with etcd 3.6.

mod call;
mod differences;
mod rows;

use std::path::Path;
use std::time::Duration;

use balsa_testkit::binaries::balsa;
use balsa_testkit::etcd::Release;
use balsa_testkit::process::STEP_TIMEOUT;
use tonic::transport::Endpoint;

use crate::programs::default_member;
use call::{Outcome, Row};
use differences::Differences;

/// The request to which etcd never responds.
const IGNORED_BY_ETCD: &str = "message: none";

#[tokio::test]
async fn responses_to_invalid_requests_match_etcd() {
    compare(Release::V3_7).await;
}

#[tokio::test]
#[ignore = "builds etcd 3.6; run by `make test-long`"]
async fn responses_to_invalid_requests_match_etcd_3_6() {
    compare(Release::V3_6).await;
}

async fn compare(release: Release) {
    let rows = rows::all();
    let differences = Differences::new(release, &rows);
    let etcd_responses = send_all(&release.server(), &rows).await;
    let balsa_responses = send_all(&balsa(), &rows).await;

    let mut wrong = Vec::new();
    for ((row, etcd), balsa) in rows.iter().zip(etcd_responses).zip(balsa_responses) {
        if let Err(why) = differences.compare(&row.name, &etcd, &balsa) {
            wrong.push(format!("{}: {why}\n   etcd: {etcd:?}\n  balsa: {balsa:?}", row.name));
        }
    }
    println!("{} requests to etcd {release}", rows.len());
    assert!(wrong.is_empty(), "{} of {} differ:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
}

/// Sends all requests to a fresh node of the given binary, each on a new connection, because some
/// close it.
async fn send_all(program: &Path, rows: &[Row]) -> Vec<Outcome> {
    let mut node = default_member(program).await;
    let endpoint = node.endpoints().swap_remove(0);
    let url = Endpoint::from_shared(format!("http://{endpoint}")).expect("valid URL");
    let mut outcomes = Vec::new();
    for row in rows {
        let mut channel = url.connect().await.expect("connect to node");
        let is_ignored = program != balsa() && row.name == IGNORED_BY_ETCD;
        let limit = if is_ignored { Duration::from_secs(1) } else { STEP_TIMEOUT };
        outcomes.push(row.send(&mut channel, limit).await);
        node.process(0)
            .check()
            .unwrap_or_else(|error| panic!("{} crashed the node: {error}", row.name));
    }
    outcomes
}
