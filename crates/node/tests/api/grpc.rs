//! Tests of the gRPC services: their responses and response headers.

use balsa_node::api::ServerConfig;
use balsa_proto::etcdserverpb as wire;
use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_testkit::wait::STEP_TIMEOUT;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Code, Request, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1 as reflection;
use wire::request_op::Request as Op;

use super::support::{SHORT_TIMEOUT, TestServer, assert_line, get, op, put};

#[tokio::test]
async fn keys_are_written_read_and_deleted() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let response = kv.put(put("a", "1")).await.expect("put").into_inner();
    let header = response.header.expect("response has a header");
    // etcd has the same ids when started without flags.
    assert_eq!(
        (header.cluster_id, header.member_id),
        (0xcdf8_1819_4e3a_8c32, 0x8e9e_05c5_2164_694d)
    );
    assert_eq!(header.revision, 2);
    assert!(header.raft_term > 0);
    let again = wire::PutRequest { prev_kv: true, ..put("a", "2") };
    let response = kv.put(again).await.expect("put").into_inner();
    assert_eq!(response.prev_kv.expect("response has the previous value").value, "1");
    for serializable in [false, true] {
        let request = wire::RangeRequest { serializable, ..get("a") };
        let response = kv.range(request).await.expect("range").into_inner();
        assert_eq!((response.count, response.more), (1, false));
        let [found] = response.kvs.as_slice() else { panic!("expected one key") };
        assert_eq!(
            (found.value.as_ref(), found.create_revision, found.mod_revision),
            (&b"2"[..], 2, 3)
        );
        assert_eq!(
            (found.version, response.header.expect("response has a header").revision),
            (2, 3)
        );
    }
    let old = wire::RangeRequest { revision: 2, ..get("a") };
    let response = kv.range(old).await.expect("range").into_inner();
    assert_eq!(response.kvs[0].value, "1");
    assert_eq!(response.header.expect("response has a header").revision, 3, "the newest revision");
    let delete = wire::DeleteRangeRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let response = kv.delete_range(delete.clone()).await.expect("delete range").into_inner();
    assert_eq!((response.deleted, response.prev_kvs.len()), (1, 1));
    let response = kv.delete_range(delete).await.expect("delete a missing key").into_inner();
    assert_eq!(
        (response.deleted, response.header.expect("response has a header").revision),
        (0, 4)
    );
}

#[tokio::test]
async fn a_transaction_has_one_response_per_operation() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let is_new = wire::Compare {
        key: "a".into(),
        target: wire::compare::CompareTarget::Create as i32,
        target_union: Some(wire::compare::TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let inner =
        wire::TxnRequest { success: vec![op(Op::RequestPut(put("b", "2")))], ..Default::default() };
    let txn = wire::TxnRequest {
        compare: vec![is_new],
        success: vec![op(Op::RequestPut(put("a", "1"))), op(Op::RequestTxn(inner))],
        failure: vec![op(Op::RequestRange(get("a")))],
    };
    let response = kv.txn(txn.clone()).await.expect("txn").into_inner();
    assert!(response.succeeded);
    assert_eq!(response.responses.len(), 2);
    assert_eq!(response.header.expect("response has a header").revision, 2);
    let response = kv.txn(txn).await.expect("txn").into_inner();
    assert!(!response.succeeded);
    let Some(wire::response_op::Response::ResponseRange(range)) = &response.responses[0].response
    else {
        panic!("expected a range response from the failure branch")
    };
    assert_eq!(range.kvs[0].value, "1");
    assert_eq!(
        range.header.expect("response has a header").cluster_id,
        0,
        "a nested header has only the revision"
    );
}

#[tokio::test]
async fn old_revisions_are_compacted() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    for value in ["1", "2", "3"] {
        kv.put(put("a", value)).await.expect("put");
    }
    let compact = |revision| wire::CompactionRequest { revision, physical: true };
    let response = kv.compact(compact(3)).await.expect("compact").into_inner();
    assert_eq!(response.header.expect("response has a header").revision, 4);
    let compacted = "etcdserver: mvcc: required revision has been compacted";
    let future = "etcdserver: mvcc: required revision is a future revision";
    for (revision, message) in [(3, compacted), (9, future)] {
        let rejected = kv.compact(compact(revision)).await.expect_err("revision is out of range");
        assert_eq!((rejected.code(), rejected.message()), (Code::OutOfRange, message));
    }
    let old = wire::RangeRequest { revision: 2, ..get("a") };
    let rejected = kv.range(old).await.expect_err("revision is compacted");
    assert_eq!((rejected.code(), rejected.message()), (Code::OutOfRange, compacted));
}

#[tokio::test]
async fn invalid_requests_get_the_errors_of_etcd() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let mut rejected = Vec::new();
    rejected.push((kv.range(get("")).await.expect_err("empty key"), "key is not provided"));
    rejected.push((kv.put(put("", "")).await.expect_err("empty key"), "key is not provided"));
    let unknown = wire::RangeRequest { sort_order: 7, ..get("a") };
    rejected
        .push((kv.range(unknown).await.expect_err("invalid sort order"), "invalid sort option"));
    let valued = wire::PutRequest { ignore_value: true, ..put("a", "1") };
    rejected.push((
        kv.put(valued).await.expect_err("value given with ignore_value"),
        "value is provided",
    ));
    let leased = wire::PutRequest { ignore_lease: true, lease: 1, ..put("a", "1") };
    rejected.push((
        kv.put(leased).await.expect_err("lease given with ignore_lease"),
        "lease is provided",
    ));
    let missing = wire::PutRequest { ignore_value: true, ..put("nowhere", "") };
    rejected.push((kv.put(missing).await.expect_err("no such key"), "key not found"));
    let twice = op(Op::RequestPut(put("a", "1")));
    let twice = wire::TxnRequest { success: vec![twice.clone(), twice], ..Default::default() };
    let message = "duplicate key given in txn request";
    rejected.push((kv.txn(twice).await.expect_err("duplicate key in txn"), message));
    for (status, message) in rejected {
        assert_eq!(status.message(), format!("etcdserver: {message}"));
        assert_eq!(status.code(), Code::InvalidArgument, "{message}");
    }
    let leased = wire::PutRequest { lease: 7, ..put("a", "1") };
    let rejected = kv.put(leased).await.expect_err("no such lease");
    assert_eq!(rejected.message(), "etcdserver: requested lease not found");
    assert_eq!(rejected.code(), Code::NotFound);
}

#[tokio::test]
async fn the_maintenance_service_reports_status_hash_and_alarms() {
    let server = TestServer::start().await;
    server.client.put("a", "1").await.expect("put");
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let status = maintenance.status(wire::StatusRequest {}).await.expect("status").into_inner();
    assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.0", "3.7.0"));
    assert_eq!(status.leader, 0x8e9e_05c5_2164_694d);
    assert_eq!(status.header.expect("response has a header").revision, 2);
    assert!(status.raft_index >= status.raft_applied_index && status.raft_applied_index > 0);
    assert_eq!((status.errors.len(), status.db_size_quota), (0, -1));
    let hash = wire::HashKvRequest { revision: 0 };
    let hash = maintenance.hash_kv(hash).await.expect("hash state").into_inner();
    assert_eq!((hash.hash_revision, hash.compact_revision), (2, -1));
    let alarms = wire::AlarmRequest::default();
    let alarms = maintenance.alarm(alarms).await.expect("list alarms").into_inner();
    assert!(alarms.alarms.is_empty());
    assert_eq!(alarms.header.expect("response has a header").revision, 2);
}

#[tokio::test]
async fn alarms_are_activated_listed_and_deactivated() {
    let server = TestServer::start().await;
    let mut kv = server.kv().await;
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let mut ask = async |action: i32, alarm: i32, member_id: u64| {
        let request = wire::AlarmRequest { action, alarm, member_id };
        let response = maintenance.alarm(request).await?.into_inner();
        let alarms = response.alarms.into_iter().map(|alarm| (alarm.member_id, alarm.alarm));
        Ok::<_, Status>(alarms.collect::<Vec<_>>())
    };
    // Alarm 0 is NONE, 1 is NOSPACE, 2 is CORRUPT, and 9 is unknown to etcd.
    const GET: i32 = 0;
    const ACTIVATE: i32 = 1;
    const DEACTIVATE: i32 = 2;
    assert_eq!(ask(ACTIVATE, 0, 7).await.expect("activate alarm NONE"), []);
    assert_eq!(ask(ACTIVATE, 1, 7).await.expect("activate alarm"), [(7, 1)]);
    assert_eq!(ask(ACTIVATE, 1, 7).await.expect("activate an active alarm"), [(7, 1)]);
    assert_eq!(ask(ACTIVATE, 9, 8).await.expect("activate an alarm of unknown type"), [(8, 9)]);
    assert_eq!(ask(GET, 0, 0).await.expect("list all alarms"), [(7, 1), (8, 9)]);
    assert_eq!(ask(GET, 9, 0).await.expect("list alarms of one type"), [(8, 9)]);
    let rejected = kv.put(put("a", "1")).await.expect_err("NOSPACE alarm is active");
    let message = "etcdserver: mvcc: database space exceeded";
    assert_eq!((rejected.code(), rejected.message()), (Code::ResourceExhausted, message));
    kv.range(get("a")).await.expect("read under an alarm");
    kv.delete_range(wire::DeleteRangeRequest { key: "a".into(), ..Default::default() })
        .await
        .expect("delete under an alarm");

    let (head, body) = server.page("/health").await;
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    assert_eq!(body, "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n");
    let (_, body) = server.page("/health?exclude=NOSPACE").await;
    assert_eq!(body, "{\"health\":\"false\",\"reason\":\"ALARM UNKNOWN\"}\n");
    let (head, _) = server.page("/readyz").await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(ask(DEACTIVATE, 9, 8).await.expect("deactivate alarm"), [(8, 9)]);
    assert_eq!(ask(DEACTIVATE, 9, 8).await.expect("deactivate an inactive alarm"), []);
    let (head, _) = server.page("/health?exclude=NOSPACE").await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    let (_, page) = server.page("/metrics").await;
    let active = r#"etcd_debugging_server_alarms{alarm_type="NOSPACE",server_id="7"} 1"#;
    assert_line(&page, active);

    assert_eq!(ask(DEACTIVATE, 1, 7).await.expect("deactivate alarm"), [(7, 1)]);
    kv.put(put("a", "1")).await.expect("puts are accepted again");
    assert_eq!(ask(ACTIVATE, 2, 7).await.expect("activate alarm"), [(7, 2)]);
    let rejected = kv.put(put("a", "1")).await.expect_err("CORRUPT alarm is active");
    let message = "etcdserver: corrupt cluster";
    assert_eq!((rejected.code(), rejected.message()), (Code::DataLoss, message));
    let (head, body) = server.page("/readyz/data_corruption").await;
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    assert_eq!(body, "[-]data_corruption failed: alarm activated: CORRUPT\n\n");
    let rejected = ask(5, 1, 7).await.expect_err("there is no such action");
    assert_eq!(rejected.code(), Code::InvalidArgument);
}

#[tokio::test]
async fn members_are_listed_with_a_header_without_revision() {
    let server = TestServer::start().await;
    let mut cluster = ClusterClient::new(server.channel().await);
    for linearizable in [false, true] {
        let request = wire::MemberListRequest { linearizable };
        let response = cluster.member_list(request).await.expect("list members").into_inner();
        let header = response.header.expect("response has a header");
        assert_eq!((header.revision, header.cluster_id), (0, 0xcdf8_1819_4e3a_8c32));
        let [member] = response.members.as_slice() else { panic!("expected one member") };
        assert_eq!((member.name.as_str(), member.is_learner), ("default", false));
        assert_eq!(member.peer_ur_ls, ["http://localhost:2380"]);
    }
}

#[tokio::test]
async fn the_defragment_response_has_no_header() {
    let server = TestServer::start().await;
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let done = maintenance.defragment(wire::DefragmentRequest {}).await.expect("defragment");
    assert_eq!(done.into_inner().header, None);
}

#[tokio::test]
async fn the_hash_covers_keys_and_leases() {
    let server = TestServer::start().await;
    let channel = server.channel().await;
    let hash = async || {
        let response = MaintenanceClient::new(channel.clone()).hash(wire::HashRequest {}).await;
        let response = response.expect("hash the state").into_inner();
        (response.header.expect("response header").revision, response.hash)
    };
    let empty = hash().await;
    let put = wire::PutRequest { key: "key".into(), ..Default::default() };
    wire::kv_client::KvClient::new(channel.clone()).put(put).await.expect("put");
    let with_key = hash().await;
    let mut leases = wire::lease_client::LeaseClient::new(channel.clone());
    leases.lease_grant(wire::LeaseGrantRequest { id: 1, ttl: 100 }).await.expect("grant a lease");
    let with_lease = hash().await;
    assert_eq!([empty.0, with_key.0, with_lease.0], [1, 2, 2]);
    assert!(empty.1 != with_key.1 && with_key.1 != with_lease.1);
    assert_eq!(hash().await, with_lease);
}

#[tokio::test]
async fn services_that_do_not_exist_yet_return_unimplemented() {
    let server = TestServer::start().await;
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let rejected =
        maintenance.downgrade(wire::DowngradeRequest::default()).await.expect_err("unimplemented");
    assert_eq!(rejected.code(), Code::Unimplemented);
    assert!(rejected.message().contains("is not served by this version"), "{rejected}");
}

#[tokio::test]
async fn without_a_leader_only_serializable_reads_and_status_are_served() {
    let server = TestServer::without_leader_and(ServerConfig::default(), SHORT_TIMEOUT).await;
    let mut kv = server.kv().await;
    let mut with_leader_required =
        Request::new(wire::RangeRequest { serializable: true, ..get("a") });
    with_leader_required
        .metadata_mut()
        .insert("hasleader", "true".parse().expect("parse metadata value"));
    let rejected = kv.range(with_leader_required).await.expect_err("there is no leader");
    assert_eq!((rejected.code(), rejected.message()), (Code::Unavailable, "etcdserver: no leader"));
    let stale = wire::RangeRequest { serializable: true, ..get("a") };
    assert_eq!(
        kv.range(stale).await.expect("serializable read without a leader").into_inner().count,
        0
    );
    let rejected = kv.range(get("a")).await.expect_err("there is no leader");
    let timed_out = (Code::Unavailable, "etcdserver: request timed out");
    assert_eq!((rejected.code(), rejected.message()), timed_out);
    let rejected = kv.put(put("a", "1")).await.expect_err("there is no leader");
    assert_eq!((rejected.code(), rejected.message()), timed_out);
    let mut maintenance = MaintenanceClient::new(server.channel().await);
    let status = maintenance.status(wire::StatusRequest {}).await.expect("status").into_inner();
    assert_eq!((status.leader, status.errors), (0, vec!["etcdserver: no leader".to_owned()]));
}

#[tokio::test]
async fn the_grpc_health_service_reports_the_state() {
    let server = TestServer::start().await;
    let mut health = HealthClient::new(server.channel().await);
    let all = tonic_health::pb::HealthCheckRequest { service: String::new() };
    let response = health.check(all).await.expect("health check").into_inner();
    assert_eq!(response.status(), ServingStatus::Serving);
    let unknown = tonic_health::pb::HealthCheckRequest { service: "unknown".to_owned() };
    let rejected = health.check(unknown).await.expect_err("there is no such service");
    assert_eq!(rejected.code(), Code::NotFound);
}

#[tokio::test]
async fn reflection_lists_what_is_served() {
    use reflection::server_reflection_request::MessageRequest;
    use reflection::server_reflection_response::MessageResponse;
    let server = TestServer::start().await;
    let mut client =
        reflection::server_reflection_client::ServerReflectionClient::new(server.channel().await);
    let request = reflection::ServerReflectionRequest {
        message_request: Some(MessageRequest::ListServices(String::new())),
        ..Default::default()
    };
    let responses = client.server_reflection_info(stream_of(request)).await;
    let response = responses
        .expect("open reflection stream")
        .into_inner()
        .message()
        .await
        .expect("receive message");
    let Some(MessageResponse::ListServicesResponse(list)) =
        response.and_then(|response| response.message_response)
    else {
        panic!("expected a list of services")
    };
    let names: Vec<String> = list.service.into_iter().map(|service| service.name).collect();
    assert!(names.contains(&"etcdserverpb.KV".to_owned()), "{names:?}");
    // The peer service is only on the peer port.
    assert!(!names.iter().any(|name| name.contains("balsa.raft")), "{names:?}");
}

/// A stream of one request.
fn stream_of<T: Send + 'static>(request: T) -> impl tonic::IntoStreamingRequest<Message = T> {
    tonic::codegen::tokio_stream::once(request)
}

/// Clients send all of these, and etcd serves them.
#[tokio::test]
async fn calls_with_an_invalid_authority_are_served() {
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_STREAM_AND_HEADERS: u8 = 5;
    let server = TestServer::start().await;
    for authority in [
        "localhost",
        "[::1]:2379",
        "#initially=[127.0.0.1:2379]",
        "10.0.0.1:2379,10.0.0.2:2379",
        "10.0.0.1:2379%2C10.0.0.2:2379",
        "/var/run/etcd.sock",
        "var%2Frun%2Fetcd.sock",
    ] {
        // Client libraries cannot send these, so the frames are written by hand (RFC 9113, 7541).
        let mut block = Vec::new();
        for (name, value) in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", "/etcdserverpb.KV/Range"),
            (":authority", authority),
            ("content-type", "application/grpc"),
        ] {
            block.extend([0, name.len() as u8].into_iter().chain(name.bytes()));
            block.extend([value.len() as u8].into_iter().chain(value.bytes()));
        }
        let settings = [0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];
        let head = [0, 0, block.len() as u8, HEADERS, END_STREAM_AND_HEADERS, 0, 0, 0, 1];
        let request = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &settings, &head, &block].concat();
        let first_frame_of_the_stream = async {
            let mut socket = tokio::net::TcpStream::connect(server.address).await?;
            socket.write_all(&request).await?;
            loop {
                let [_, high, low, kind] = socket.read_u32().await?.to_be_bytes();
                let _flags = socket.read_u8().await?;
                let stream = socket.read_u32().await?;
                if stream == 1 {
                    return Ok::<_, std::io::Error>(kind);
                }
                socket.read_exact(&mut vec![0; u16::from_be_bytes([high, low]).into()]).await?;
            }
        };
        let found = tokio::time::timeout(STEP_TIMEOUT, first_frame_of_the_stream).await;
        let found = found.expect("response arrives in time").expect("HTTP/2 exchange");
        assert_eq!(found, HEADERS, "{authority}");
    }
}
