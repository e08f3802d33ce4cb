//! Tests of TLS: who may connect, and what happens when the files change.
//!
//! Most connections are made by `curl`, which uses a different TLS implementation.

mod chains;
mod generator;
mod migration;
mod peers;

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use balsa_node::config::{Tls, TlsConfig};
use balsa_raft_net::socket::Socket;
use balsa_raft_net::tls::ClientStream;
use balsa_testkit::binaries::balsa;
use balsa_testkit::ports;
use balsa_testkit::process::certificates::{Ca, SOURCE, expire, for_servers};
use balsa_testkit::process::{Cluster, FAST_ELECTIONS, Load, STEP_TIMEOUT};
use balsa_testkit::wait::until;
use rcgen::{IsCa, date_time_ymd};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::programs::{QUICK, etcd, servers, succeed};

/// Whether `curl` gets a response. `cert` names its client certificate, or is empty.
pub(crate) fn gets_response(cluster: &Cluster, url: &str, cert: &str, options: &str) -> bool {
    let mut curl = Command::new("curl");
    curl.current_dir(cluster.directory()).args(["-sSf", "--noproxy", "*", "--max-time", "60"]);
    curl.args(["--cacert", "ca.pem", &format!("{url}/version")]).args(options.split_whitespace());
    if !cert.is_empty() {
        curl.args(["--cert", &format!("{cert}.pem"), "--key", &format!("{cert}.key")]);
    }
    let output = curl.output().expect("run curl (see `make deps`)");
    let error = String::from_utf8_lossy(&output.stderr);
    // These exit codes indicate a bug in the test: a bad option, port, timeout or file.
    assert!(!matches!(output.status.code(), Some(2 | 7 | 28 | 58 | 59 | 77)), "{error}");
    println!("{url} {cert} {options}: {}", error.trim());
    output.status.success()
}

fn client_url(cluster: &Cluster) -> String {
    format!("https://{}", cluster.tls_endpoint(0))
}

fn client_tls(directory: &Path, cert: &str) -> Tls {
    let [cert, key] =
        ["pem", "key"].map(|extension| directory.join(cert).with_extension(extension));
    Tls::load(TlsConfig::mutual(cert, key, directory.join("ca.pem"))).expect("load TLS files")
}

/// Opens a connection to the first node, and makes one request on it.
async fn connect(cluster: &Cluster, tls: &Tls) -> ClientStream {
    let socket = TcpStream::connect(cluster.tls_endpoint(0)).await.expect("connect to node");
    socket.set_nodelay(true).expect("set TCP_NODELAY");
    let stream = tls.connect(Socket::Left(socket), &cluster.ip(), "http/1.1").await;
    let mut stream = stream.expect("TLS handshake");
    request_version(&mut stream).await;
    stream
}

async fn request_version(stream: &mut ClientStream) {
    stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n").await.expect("write to socket");
    stream.flush().await.expect("flush request");
    while stream.read_u8().await.expect("read response") != b'}' {}
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_certificates_are_accepted_as_by_etcd() {
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        let ca = cluster.use_mutual_tls();
        ca.issue_with("expired", &[], expire);
        ca.issue_with("future", &[], |params| params.not_before = date_time_ymd(2999, 1, 1));
        ca.issue_with("server-only", &[], for_servers);
        // These are in the file of trusted CAs, but must not vouch for clients.
        let unfit = [
            Ca::new_with(cluster.directory(), "no-ca", |params| params.is_ca = IsCa::ExplicitNoCa),
            Ca::new_with(cluster.directory(), "expired-ca", expire),
            Ca::new_with(cluster.directory(), "server-ca", for_servers),
        ];
        for (issuer, name) in unfit.iter().zip(["of-no-ca", "of-expired-ca", "of-server-ca"]) {
            issuer.issue(name, &[]);
        }
        ca.write("trusted.pem", unfit.iter().chain([&ca]).map(Ca::pem).collect::<String>());
        cluster
            .add_flags(0, "--trusted-ca-file=@/trusted.pem --peer-trusted-ca-file=@/trusted.pem");
        ca.issue("revoked", &[]);
        ca.revoke(&["revoked"]);
        ca.issue("by-name", &["localhost"]);
        ca.issue("elsewhere", &["127.0.0.2"]);
        ca.issue("wildcard", &["*.example.test"]);
        Ca::new(cluster.directory(), "other-ca").issue("foreign", &[]);
        cluster.add_flags(0, "--client-crl-file=@/crl.der --peer-crl-file=@/crl.der");
        cluster.start_all().await;
        let clients = client_url(&cluster);
        let peers = cluster.tls_peer_url(0);
        for (cert, as_client, as_peer) in [
            ("client", true, true),
            ("node0", true, true),
            ("ca", true, true),
            ("by-name", true, true),
            ("elsewhere", true, false),
            ("wildcard", true, false),
            ("", false, false),
            ("expired", false, false),
            ("future", false, false),
            ("server-only", false, false),
            ("revoked", false, false),
            ("foreign", false, false),
            ("other-ca", false, false),
            ("no-ca", true, true),
            ("of-no-ca", false, false),
            ("expired-ca", false, false),
            ("of-expired-ca", false, false),
            ("of-server-ca", false, false),
        ] {
            for version in ["--tlsv1.3", "--tls-max 1.2"] {
                let found = (
                    gets_response(&cluster, &clients, cert, version),
                    // etcd's peer port has no HTTP/2.
                    gets_response(&cluster, &peers, cert, &format!("{version} --http1.1")),
                );
                assert_eq!(found, (as_client, as_peer), "{program:?}: {cert:?} {version}");
            }
        }
        for url in [clients, peers].map(|url| url.replace("https", "http")) {
            for options in ["--http1.1", "--http2-prior-knowledge"] {
                assert!(
                    !gets_response(&cluster, &url, "", options),
                    "a plaintext client was served"
                );
            }
        }
        let plain_port = format!("https://{}", cluster.endpoints()[0]);
        assert!(!gets_response(&cluster, &plain_port, "client", ""));
    }
}

/// Shell functions that issue certificates with OpenSSL: `v1 NAME ISSUER [OPTION...]`, and
/// `v3 NAME ISSUER EXTENSION...`. Each file also gets the chain of the issuer.
const OPENSSL: &str = r#"
    request() {
        name=$1 issuer=$2
        openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$name \
            -keyout $name.key -out $name.csr
        sign="-in $name.csr -CA $issuer.pem -CAkey $issuer.key -out $name.pem"
    }
    v1() {
        request $1 $2; shift 2
        # Since OpenSSL 3.2, version 1 needs an option.
        openssl req -x509v1 $sign "$@" || openssl x509 -req $sign "$@"
        openssl x509 -in $name.pem -text | grep 'Version: 1'
        cat $issuer.pem >>$name.pem
    }
    v3() {
        request $1 $2; shift 2
        printf '%s\n' "$@" >extensions
        openssl x509 -req $sign -extfile extensions
        cat $issuer.pem >>$name.pem
    }
    CA=basicConstraints=critical,CA:TRUE
"#;

#[tokio::test(flavor = "multi_thread")]
async fn certificates_that_browsers_reject_are_judged_as_by_etcd() {
    let certificates = [
        ("v1 old ca", true),
        ("v3 marked ca $CA", true),
        ("v3 any-purpose ca extendedKeyUsage=anyExtendedKeyUsage", true),
        ("v3 policy ca certificatePolicies=critical,1.2.3.4", true),
        ("v1 chained marked", true),
        ("v3 limited ca $CA 'nameConstraints=critical,permitted;DNS:a.test'", true),
        ("v3 inside limited $CA subjectAltName=DNS:x.a.test", true),
        ("v3 outside limited $CA subjectAltName=DNS:x.b.test", false),
        ("v3 wildcard-outside limited 'subjectAltName=DNS:*.etcd'", false),
        ("v1 of-old old", false),
        ("v1 of-client client", false),
        ("v1 forged impostor/ca", false),
        ("v3 marked-forged impostor/ca $CA authorityKeyIdentifier=none", false),
        ("v1 revoked ca -set_serial 0x78", false),
        ("v3 signs-nothing ca $CA keyUsage=critical,digitalSignature", true),
        ("v1 of-signs-nothing signs-nothing", false),
        ("v3 server-only ca $CA extendedKeyUsage=serverAuth", false),
        ("v3 unknown-extension ca $CA 1.2.3.4=critical,ASN1:NULL", false),
    ];
    for program in [etcd(), balsa()] {
        let mut cluster = Cluster::unstarted_on(&program, 1, &QUICK, &[]);
        let ca = cluster.use_mutual_tls();
        // Its serial number is 0x78.
        ca.revoke(&["x"]);
        ca.issue_with("expired", &[], |params| {
            params.is_ca = IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            expire(params);
        });
        succeed(cluster.directory(), "mkdir impostor");
        Ca::new(&cluster.directory().join("impostor"), "ca");
        cluster.add_flags(0, "--client-crl-file=@/crl.der");
        cluster.start_all().await;

        let url = client_url(&cluster);
        assert!(!gets_response(&cluster, &url, "expired", ""));
        for (command, is_accepted) in certificates {
            succeed(cluster.directory(), &format!("{OPENSSL}{command}"));
            let name = command.split(' ').nth(1).expect("the command has a name");
            for version in ["--tlsv1.3", "--tls-max 1.2"] {
                let found = gets_response(&cluster, &url, name, version);
                assert_eq!(found, is_accepted, "{program:?}: {command} {version}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_can_use_the_certificates_that_openssl_makes_by_default() {
    for program in [etcd(), balsa()] {
        let mut cluster = Cluster::unstarted_on(&program, 2, &[], &[]);
        let ca = cluster.use_mutual_tls();
        let hosts = format!("subjectAltName=IP:{SOURCE}");
        succeed(cluster.directory(), &format!("{OPENSSL}v3 node0 ca $CA {hosts}; v1 old ca"));
        cluster.add_flags(1, "--peer-client-cert-file=@/old.pem --peer-client-key-file=@/old.key");
        cluster.add_flags(0, "--client-cert-allowed-hostname=a.etcd,a.b.other");
        cluster.start_all().await;

        for (host, is_accepted) in [("*.etcd", true), ("*.other", false), ("etcd", false)] {
            ca.issue("named", &[host]);
            let found = gets_response(&cluster, &client_url(&cluster), "named", "");
            assert_eq!(found, is_accepted, "{program:?}: {host}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn flags_limit_names_versions_and_cipher_suites() {
    let [aes128, aes256] = ["128-GCM-SHA256", "256-GCM-SHA384"]
        .map(|suite| format!("--tls-max 1.2 --ciphers ECDHE-ECDSA-AES{suite}"));
    let suites =
        "--cipher-suites=TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,TLS_RSA_WITH_AES_128_CBC_SHA";
    // Server flags, then the certificate and options of an accepted and of a rejected client.
    for (flags, accepted, rejected) in [
        ("--client-cert-allowed-hostname=x,a.example.test", ("wildcard", ""), ("client", "")),
        ("--client-cert-allowed-cn=x,client", ("client", ""), ("wildcard", "")),
        ("--peer-cert-allowed-cn=node0", ("node0", ""), ("client", "")),
        ("--peer-cert-allowed-hostname=127.0.0.1", ("node0", ""), ("client", "")),
        ("--peer-skip-client-san-verification", ("wildcard", ""), ("", "")),
        ("--tls-min-version=TLS1.3", ("client", ""), ("client", "--tls-max 1.2")),
        ("--tls-max-version=TLS1.2", ("client", ""), ("client", "--tlsv1.3")),
        (suites, ("client", &aes256), ("client", &aes128)),
        ("--host-whitelist=x", ("client", ""), ("", "")),
    ] {
        let mut cluster = Cluster::unstarted(1, &[flags], &[]);
        cluster.use_mutual_tls().issue("wildcard", &["*.example.test"]);
        cluster.start_all().await;
        let is_for_peers = flags.starts_with("--peer");
        let url = if is_for_peers { cluster.tls_peer_url(0) } else { client_url(&cluster) };
        assert!(gets_response(&cluster, &url, accepted.0, accepted.1), "{flags}");
        assert!(!gets_response(&cluster, &url, rejected.0, rejected.1), "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_gets_no_data_until_its_certificate_is_right() {
    for why in ["unknown authority", "not valid for name", "expired", "revoked"] {
        let mut cluster = Cluster::unstarted(3, &[], &[]);
        let ca = cluster.use_mutual_tls();
        ca.revoke(&[]);
        match why {
            "unknown authority" => cluster.issue_for(&Ca::new(cluster.directory(), "other-ca"), 2),
            "not valid for name" => ca.issue("node2", &["localhost"]),
            "expired" => ca.issue_with("node2", &[SOURCE], expire),
            _ => ca.revoke(&["node2"]),
        }
        (0..3).for_each(|node| cluster.add_flags(node, "--peer-crl-file=@/crl.pem"));
        // Node 0 logs one reason per minute, which must not be that nothing listens yet.
        cluster.start_until_live(2).await;
        cluster.spawn().expect("start nodes");
        let load = Load::start("tls", &cluster.endpoints()[..2], 1);
        load.wait_for_writes(10).await;
        let record = load.stop().await;
        cluster.wait_for_log(0, &["peer cannot be reached", why]).await;
        assert_eq!(cluster.metric(2, "etcd_debugging_mvcc_keys_total").await, 0.0, "{why}");

        ca.revoke(&[]);
        cluster.issue_for(&ca, 2);
        cluster.start_node(2).await;
        cluster.verify(&record).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_files_close_only_the_connections_that_they_forbid() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let ca = cluster.use_mutual_tls();
    ca.issue("stolen", &[]);
    ca.revoke(&[]);
    cluster.add_flags(0, "--client-crl-file=@/crl.pem");
    cluster.start_all().await;
    let tls = client_tls(cluster.directory(), "client");
    let mut kept = connect(&cluster, &tls).await;
    let mut stolen = connect(&cluster, &client_tls(cluster.directory(), "stolen")).await;
    let server_cert = |stream: &ClientStream| {
        stream.get_ref().1.peer_certificates().expect("server certificate")[0].clone()
    };

    for why in ["it is not the key of", "only valid from", "CN=old-ca", "no certificate in PEM"] {
        match why {
            "it is not the key of" => ca.write("node0.pem", ca.pem()),
            "only valid from" => ca.issue_with("node0", &[], expire),
            "CN=old-ca" => {
                let intermediate = ca.intermediate_with("old-ca", expire);
                intermediate.issue("renewed", &[]);
                let file = |name| cluster.directory().join(name);
                let leaf = std::fs::read_to_string(file("renewed.pem")).expect("read the leaf");
                ca.write("node0.pem", leaf + &intermediate.pem());
                std::fs::rename(file("renewed.key"), file("node0.key")).expect("replace the key");
            }
            _ => ca.write("node0.pem", "broken"),
        }
        cluster.wait_for_log(0, &["the previous ones stay in use", why]).await;
        until("the metric", async || cluster.metric(0, "balsa_tls_files_invalid").await > 0.0)
            .await;
        assert_eq!(server_cert(&connect(&cluster, &tls).await), server_cert(&kept));
    }

    // The certificate is still broken.
    ca.revoke(&["stolen"]);
    let end = timeout(STEP_TIMEOUT, stolen.read_to_end(&mut Vec::new())).await;
    assert!(end.is_ok(), "the connection with a revoked certificate stayed open");
    assert!(!gets_response(&cluster, &client_url(&cluster), "stolen", ""));

    cluster.issue_for(&ca, 0);
    cluster.wait_for_log_lines(0, &["reloaded TLS files", "node0.pem"], 2).await;
    assert_ne!(server_cert(&connect(&cluster, &tls).await), server_cert(&kept));
    request_version(&mut kept).await;

    cluster.issue_for(&Ca::new(cluster.directory(), "other-ca"), 0);
    cluster.wait_for_log(0, &["peers would reject it", "unknown authority"]).await;
    assert!(gets_response(&cluster, &cluster.tls_peer_url(0), "client", ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn abandoned_and_oversized_handshakes_are_closed() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    cluster.use_mutual_tls();
    cluster.start_all().await;
    // Nothing; half a record; a record that is too long; a message of 16 MB.
    let beginnings: [&[u8]; 4] =
        [&[], &[22, 3, 1, 1, 0, 1], &[22, 3, 1, 255, 255], &[22, 3, 1, 0, 4, 1, 255, 255, 255]];
    let start = Instant::now();
    let mut sockets = Vec::new();
    for address in [cluster.tls_endpoint(0), cluster.peer_url(0).replace("http://", "")] {
        for bytes in beginnings.repeat(25) {
            let mut socket = TcpStream::connect(&address).await.expect("connect to node");
            socket.write_all(bytes).await.expect("write to socket");
            sockets.push(socket);
        }
    }
    assert!(gets_response(&cluster, &client_url(&cluster), "client", ""));
    for socket in &mut sockets {
        assert!(timeout(STEP_TIMEOUT, socket.read_to_end(&mut Vec::new())).await.is_ok());
    }
    cluster.wait_for_log(0, &["rejected connection on peer endpoint"]).await;
    assert!(cluster.metric(0, "balsa_tls_handshakes_failed_total").await > 100.0);

    // Each port logs one rejection per second.
    let lines = cluster.log(0).matches("rejected connection").count() as u64;
    assert!(lines <= 2 * (start.elapsed().as_secs() + 1), "the log was flooded");
}

// The metric comes from `/proc`.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_the_peer_port_takes_few_descriptors_and_keeps_no_member_out() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    cluster.use_mutual_tls();
    cluster.start_all().await;
    let before = cluster.metric(0, "process_open_fds").await;
    let address = cluster.peer_url(0).replace("http://", "");
    let mut sockets = Vec::new();
    for _ in 0..4 {
        for _ in 0..100 {
            sockets.push(TcpStream::connect(&address).await.expect("connect to node"));
        }
        assert!(gets_response(&cluster, &cluster.tls_peer_url(0), "node0", ""));
    }
    assert!(cluster.metric(0, "process_open_fds").await < before + 100.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_make_their_own_certificates() {
    let mut cluster = Cluster::unstarted(3, &["--auto-tls", "--peer-auto-tls"], &[]);
    cluster.use_https();
    cluster.start_all().await;
    let trusting = |node| format!("--cacert {node}/fixtures/client/cert.pem");
    assert!(gets_response(&cluster, &client_url(&cluster), "", &trusting("n1")));
    assert!(!gets_response(&cluster, &client_url(&cluster), "", &trusting("n2")));
}

/// Templates set these flags together. The second one cannot have an effect.
#[tokio::test(flavor = "multi_thread")]
async fn self_signed_peers_form_a_cluster_although_they_are_told_to_check_certificates() {
    let flags = ["--auto-tls", "--peer-auto-tls", "--peer-client-cert-auth", FAST_ELECTIONS];
    for program in servers() {
        let mut cluster = Cluster::unstarted_on(&program, 2, &flags, &[]);
        cluster.use_https();
        cluster.start_all().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn intermediate_cas_work_over_ipv6_and_unix_sockets() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let intermediate = cluster.use_mutual_tls().intermediate("intermediate");
    for name in ["server", "chained", "unchained"] {
        intermediate.issue(name, &["::1", "localhost"]);
    }
    for file in ["server.pem", "chained.pem"] {
        let own = std::fs::read_to_string(cluster.directory().join(file)).expect("read file");
        intermediate.write(file, own + &intermediate.pem());
    }
    let url = format!("https://[::1]:{}", ports::address().port());
    let urls = format!("http://{},{url},unixs://@/socket", cluster.endpoints()[0]);
    cluster.add_flags(
        0,
        &format!("--cert-file=@/server.pem --key-file=@/server.key --listen-client-urls={urls}"),
    );
    cluster.start_all().await;
    for (url, options) in [(&*url, ""), ("https://localhost", "--unix-socket socket")] {
        assert!(gets_response(&cluster, url, "chained", options));
        assert!(!gets_response(&cluster, url, "unchained", options));
    }
}
