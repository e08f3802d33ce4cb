//! Tests that Balsa responds to invalid and unusual requests as etcd does.
//!
//! All test cases (`rows`) are sent in order to a fresh etcd node, and then to a fresh Balsa node
//! with the same address and flags. HTTP status, gRPC code, message and content must be equal,
//! except for the [`differences`].

mod call;
mod differences;
mod rows;

use std::path::Path;

use testkit::process::loopback;
use tonic::transport::Endpoint;

use call::{Outcome, Row};
use testkit::binaries::balsa;
use testkit::etcd::tools as etcd_tools;
use testkit::process::SingleNode;

#[tokio::test]
async fn responses_to_invalid_requests_match_etcd() {
    let rows = rows::all();
    let endpoint = format!("{}:2379", loopback());
    let etcd_responses = send_all(&etcd_tools().join("etcd"), &endpoint, &rows).await;
    let balsa_responses = send_all(&balsa(), &endpoint, &rows).await;

    let mut wrong = Vec::new();
    for ((row, etcd), balsa) in rows.iter().zip(etcd_responses).zip(balsa_responses) {
        if let Err(why) = differences::compare(&row.name, &etcd, &balsa) {
            wrong.push(format!("{}: {why}\n   etcd: {etcd:?}\n  balsa: {balsa:?}", row.name));
        }
    }
    println!("{} requests", rows.len());
    assert!(wrong.is_empty(), "{} of {} differ:\n{}", wrong.len(), rows.len(), wrong.join("\n"));
}

/// Sends all requests to a fresh node of the given binary, each on a new connection, because some
/// close it.
async fn send_all(program: &Path, endpoint: &str, rows: &[Row]) -> Vec<Outcome> {
    let mut node = SingleNode::start(program, endpoint).await;
    let url = Endpoint::from_shared(format!("http://{endpoint}")).expect("valid URL");
    let mut outcomes = Vec::new();
    for row in rows {
        let mut channel = url.connect().await.expect("connect to node");
        outcomes.push(row.send(&mut channel).await);
        node.check().unwrap_or_else(|error| panic!("{} crashed the node: {error}", row.name));
    }
    outcomes
}
