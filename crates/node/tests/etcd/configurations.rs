//! Tests that configurations of existing etcd installations work. Most run on etcd too, which shows
//! that it accepts them.

use std::ffi::OsString;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_testkit::binaries::balsa;
use balsa_testkit::client::Connection;
use balsa_testkit::ports;
use balsa_testkit::process::{Cluster, Process, STEP_TIMEOUT, Spec};

use crate::programs::{QUICK, etcd, servers, succeed};
use crate::tls::gets_response;

pub(crate) fn put() -> PutRequest {
    PutRequest { key: "a".into(), value: "1".into(), ..PutRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_values_of_flags_are_accepted() {
    let flags = "--max-request-bytes=104857600 --snapshot-count=0 --log-level=INFO \
        --max-concurrent-streams=0 --log-format= --metrics= --auth-token= --listen-metrics-urls= \
        --tls-min-version= --cert-file=/nowhere/a.pem --quota-backend-bytes=0x1000_0000 \
        --backend-batch-limit=-1 --grpc-keepalive-min-time=-1s --force -v=2 \
        --client-cert-auth --trusted-ca-file=/nowhere/ca.pem --peer-client-cert-auth \
        --auto-compaction-mode=revision --auto-compaction-retention=1h";
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        cluster.add_flags(0, flags);
        if program == balsa() {
            // etcd accepts this only where journald runs.
            cluster.add_flags(0, "--log-outputs=systemd/journal");
        }
        cluster.start_all().await;
        cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_from_an_installation_guide_is_accepted_and_protects_both_ports() {
    for (program, peer_options) in servers().into_iter().zip(["", "--http1.1"]) {
        let mut cluster = Cluster::unstarted_on(&program, 1, &[], &[]);
        let ca = cluster.use_mutual_tls();
        let plain = &cluster.endpoints()[0];
        let clients = cluster.tls_endpoint(0);
        let directory = cluster.directory().display();
        let peers = cluster.tls_peer_url(0);
        let file = format!(
            "\u{feff}Name: n1
data-dir: {directory}/n1
heartbeat-interval: 10
election-timeout: 100
listen-client-urls: http://{plain},https://{clients}
listen-peer-urls: {peers}
initial-advertise-peer-urls: {peers}
initial-cluster: default=http://localhost:2380
client-transport-security: &tls
  ca-file: {directory}/ca.pem
  cert-file: {directory}/node0.pem
  key-file: {directory}/node0.key
  trusted-ca-file: {directory}/ca.pem
  auto-tls: true
peer-transport-security:
  <<: *tls
  peer-client-cert-auth: true
---
"
        );
        ca.write("etcd.yaml", file);
        cluster.add_flags(0, "--config-file=@/etcd.yaml");
        cluster.start_all().await;
        for (url, options) in [(format!("https://{clients}"), ""), (peers, peer_options)] {
            assert!(gets_response(&cluster, &url, "node0", options), "{program:?}: {url}");
            assert!(!gets_response(&cluster, &url, "", options), "{program:?}: {url}");
        }
    }
}

#[test]
fn a_short_key_for_tokens_is_refused_with_the_size_that_is_needed() {
    let directory = tempfile::tempdir().expect("create temp dir");
    succeed(
        directory.path(),
        "openssl genrsa -out key 1024; openssl pkey -in key -pubout -out pub",
    );
    for key in ["priv-key=key", "pub-key=pub"] {
        let script =
            format!("timeout 60 balsa --auth-token jwt,sign-method=RS256,{key} 2>&1 || true");
        assert!(succeed(directory.path(), &script).contains("2048 to 8192 bits"), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_name_their_member_in_decimal() {
    for (program, client) in servers().into_iter().zip(["kvctl", "etcdctl"]) {
        let cluster = Cluster::start_on(&program, 1, &QUICK).await;
        let endpoint = &cluster.endpoints()[0];
        let alarm = r#"{"action":"ACTIVATE","memberID":255,"alarm":"CORRUPT"}"#;
        let script = format!(
            "curl -sS --noproxy '*' -d '{alarm}' {endpoint}/v3/maintenance/alarm >/dev/null
            {client} --endpoints {endpoint} alarm list"
        );
        let listed = succeed(cluster.directory(), &script);
        let errors = cluster.status(0).await.expect("get the status").errors;
        // Go's protobuf library varies the spaces from build to build.
        for text in [&listed, &errors[0]] {
            assert_eq!(Vec::from_iter(text.split_whitespace()), ["memberID:255", "alarm:CORRUPT"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_flags_are_not_validated_at_a_restart() {
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        cluster.start_all().await;
        cluster.connection(0).put(put(), STEP_TIMEOUT).await.expect("put");
        let id = cluster.id(0).await;
        for members in [
            "other=http://127.0.0.1:1",
            "n1=nonsense",
            "n1=http://127.0.0.1:1,n2=http://127.0.0.1:1",
            "n1=https://127.0.0.1:1",
        ] {
            cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
            cluster.add_flags(0, &format!("--initial-cluster={members}"));
            cluster.start_all().await;
            let found = (cluster.id(0).await, cluster.revision(0).await);
            assert_eq!(found, (id, 2), "{program:?}: {members}");
        }
        if program == balsa() {
            cluster.process(0).stop(STEP_TIMEOUT).expect("stop the node");
            assert_eq!(cluster.log(0).matches("lists the members").count(), 4);
        }
    }
}

/// Each program deletes the backup that the other one has made, so they agree on the names.
#[tokio::test(flavor = "multi_thread")]
async fn log_files_are_rotated() {
    let logs = tempfile::tempdir().expect("create temp dir");
    let log = logs.path().join("etcd.log");
    let config = r#"--log-rotation-config-json={"maxsize":1,"maxbackups":1,"compress":true}"#;
    for (round, program) in servers().into_iter().cycle().take(3).enumerate() {
        std::fs::write(&log, format!("{round}\n").repeat(524_000)).expect("nearly fill the log");
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        let flags = format!(
            "--enable-log-rotation {config} --log-level=info --log-outputs={}",
            log.display()
        );
        cluster.add_flags(0, &flags);
        cluster.start_all().await;

        let expected = format!("2\n{round}\n");
        let cleaned = cluster.until("only the new backup is left", STEP_TIMEOUT, async |_| {
            let found =
                succeed(logs.path(), "ls | grep -c .; gzip -dc etcd-*.log.gz | sed -n 1p || true");
            Ok::<_, tonic::Status>((found == expected).then_some(()))
        });
        cleaned.await.expect("rotate the log");
        assert!(std::fs::read_to_string(&log).expect("read the log").starts_with('{'));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_proxies_of_etcd_work_in_front_of_a_node() {
    let mut cluster = Cluster::start(1, &[]).await;
    for command in ["grpc-proxy", "gateway"] {
        let address = ports::address().to_string();
        let node = &cluster.endpoints()[0];
        let args = [command, "start", "--endpoints", node, "--listen-addr", &address];
        let mut proxy = Process::new(Spec {
            name: command.to_owned(),
            program: etcd(),
            args: args.map(OsString::from).to_vec(),
            env: vec![],
            log: cluster.directory().join(format!("{command}.log")),
        });
        proxy.start().expect("start the proxy");
        let mut client = Connection::new(&address);
        let written = cluster.until(command, STEP_TIMEOUT, async |_| {
            proxy.check().expect("the proxy is running");
            client.put(put(), STEP_TIMEOUT).await.map(Some)
        });
        written.await.expect("write through the proxy");
    }
    assert_eq!(cluster.revision(0).await, 3);
}
