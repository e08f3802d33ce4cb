//! Presents generated certificate chains to both ports of Balsa and of etcd.

use std::path::Path;
use std::sync::Arc;

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt as _, stream};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::generator::{Cert, Generator};
use super::{OPENSSL, client_url, gets_response};
use crate::programs::{QUICK, etcd, shell, succeed};

const CHAINS_PER_CA: usize = 10;

#[tokio::test(flavor = "multi_thread")]
async fn no_chain_is_accepted_that_etcd_rejects() {
    compare_chains(1, 200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 5 minutes; run by `make test-long`"]
async fn no_chain_of_many_seeds_is_accepted_that_etcd_rejects() {
    for seed in 1..=20 {
        compare_chains(seed, 2500).await;
    }
}

/// Six layers of seven CAs with the same name form 117,649 paths, none of which is trusted.
#[tokio::test(flavor = "multi_thread")]
async fn a_chain_with_very_many_paths_is_not_searched() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let ca = cluster.use_mutual_tls();
    cluster.start_all().await;

    let mut issuer = Ca::new(cluster.directory(), "unknown");
    let mut cas = String::new();
    for layer in 0..6 {
        let mut peers: Vec<_> =
            (0..7).map(|_| issuer.intermediate(&format!("ca{layer}"))).collect();
        cas.extend(peers.iter().map(Ca::pem));
        issuer = peers.remove(0);
    }
    issuer.issue("many", &[]);
    let leaf = std::fs::read_to_string(cluster.directory().join("many.pem")).expect("read a file");
    ca.write("many.pem", leaf + &cas);

    assert!(!gets_response(&cluster, &client_url(&cluster), "many", ""));
    cluster.wait_for_log(0, &["rejected connection", "too many possible issuers"]).await;
}

async fn compare_chains(seed: u64, count: usize) {
    let mut generator = Generator::new(seed);
    let trusted: Vec<Cert> = (0..count / CHAINS_PER_CA).map(|_| generator.trusted()).collect();
    let cas = trusted.iter().cycle().take(count);
    let chains: Vec<Vec<Cert>> = cas.clone().map(|ca| generator.chain(ca)).collect();

    let by_etcd = verdicts(&etcd(), &trusted, &chains).await;
    let by_balsa = verdicts(&balsa(), &trusted, &chains).await;

    let mut counts = [[0; 2]; 2];
    let mut failures = Vec::new();
    let mut stricter = Vec::new();
    for (number, (chain, ca)) in chains.iter().zip(cas).enumerate() {
        let [theirs, ours] = [by_etcd[number], by_balsa[number]];
        counts[usize::from(theirs[0])][usize::from(ours[0])] += 1;

        let may_be_stricter = chain.iter().chain([ca]).any(|cert| cert.has_listed_difference);
        if ours != theirs && may_be_stricter && ours == [false; 2] {
            stricter.push(number);
        } else if ours != theirs {
            failures.push(format!(
                "chain {number}: etcd's ports accept {theirs:?}, Balsa's {ours:?}\n{}trusted:\n{}",
                pem(chain),
                pem([ca])
            ));
        }
    }

    let [[neither, only_balsa], [only_etcd, both]] = counts;
    println!("seed {seed}: both {both}, neither {neither}, etcd {only_etcd}, Balsa {only_balsa}");
    println!("rejected for a listed difference: {stricter:?}");
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
    assert!(both.min(neither) > count / 5, "the generator must produce both verdicts");
}

/// For each chain, whether the client port and the peer port accept it.
async fn verdicts(program: &Path, trusted: &[Cert], chains: &[Vec<Cert>]) -> Vec<[bool; 2]> {
    let mut cluster = Cluster::unstarted_on(program, 1, &QUICK, &[]);
    let ca = cluster.use_mutual_tls();
    ca.write("trusted.pem", ca.pem() + &pem(trusted));
    cluster.add_flags(0, "--trusted-ca-file=@/trusted.pem --peer-trusted-ca-file=@/trusted.pem");
    // Otherwise each made-up host name would be looked up.
    cluster.add_flags(0, "--peer-skip-client-san-verification");
    cluster.start_all().await;

    let mut roots = RootCertStore::empty();
    let root = CertificateDer::from_pem_slice(ca.pem().as_bytes()).expect("parse the CA");
    roots.add(root).expect("trust the CA");

    let client_port = cluster.tls_endpoint(0);
    let peer_port = cluster.peer_url(0).replace("http://", "");
    let ask = async |chain: &Vec<Cert>| {
        let client = client(chain, roots.clone());
        [is_served(&client, &client_port).await, is_served(&client, &peer_port).await]
    };
    stream::iter(chains).map(ask).buffered(4).collect().await
}

/// A client that presents a chain without looking at it.
fn client(chain: &[Cert], roots: RootCertStore) -> TlsConnector {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let key = PrivatePkcs8KeyDer::from(chain[0].key.clone()).into();
    let key = provider.key_provider.load_private_key(key).expect("load the key");
    let chain = chain.iter().map(|cert| cert.der.clone().into()).collect();

    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("the defaults are valid")
        .with_root_certificates(roots)
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, key))));
    Arc::new(config).into()
}

async fn is_served(client: &TlsConnector, address: &str) -> bool {
    let socket = TcpStream::connect(address).await.expect("connect to the port");
    socket.set_nodelay(true).expect("set TCP_NODELAY");
    let host = ServerName::from(socket.peer_addr().expect("get the address").ip());

    // With TLS 1.3, the client has finished its handshake before the server checks the chain.
    let request = async {
        let mut stream = client.connect(host, socket).await.expect("the server is trusted");
        stream.write_all(b"GET /version HTTP/1.0\r\n\r\n").await?;
        // A write may leave the request in the TLS session's buffer, and a read does not send it.
        stream.flush().await?;
        stream.read_u8().await
    };
    timeout(STEP_TIMEOUT, request).await.expect("the server responds or disconnects").is_ok()
}

fn pem<'a>(certs: impl IntoIterator<Item = &'a Cert>) -> String {
    let section = |cert: &Cert| {
        let text = BASE64_STANDARD.encode(&cert.der);
        format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
    };
    certs.into_iter().map(section).collect()
}

/// The server's certificate is signed by a certificate that is marked `CA:TRUE`, which is valid only
/// in the first case. Without `--cacert`, the CAs of the system are trusted.
#[tokio::test(flavor = "multi_thread")]
async fn kvctl_rejects_a_server_with_a_forged_chain() {
    for (issuers, rejection) in [
        ("cp ca.pem top.pem; v3 signer ca $CA", None),
        ("cp ca.pem top.pem; v3 signer ca $CA keyUsage=digitalSignature", Some("keyCertSign")),
        (
            "v3 last ca $CA,pathlen:0; openssl x509 <last.pem >top.pem; v3 signer last $CA",
            Some("pathlen"),
        ),
    ] {
        let mut cluster = Cluster::unstarted(1, &[], &[]);
        cluster.use_mutual_tls();
        let server = format!("v3 server signer subjectAltName=IP:{}", cluster.ip());
        succeed(cluster.directory(), &format!("{OPENSSL}{issuers}; {server}"));
        cluster.add_flags(0, "--cert-file=@/server.pem --key-file=@/server.key");
        cluster.start_all().await;

        let flags = format!(
            "--endpoints=https://{} --cert=client.pem --key=client.key",
            cluster.tls_endpoint(0)
        );
        for kvctl in ["kvctl --cacert=top.pem", "SSL_CERT_FILE=top.pem kvctl"] {
            let mut command = shell(cluster.directory(), &format!("{kvctl} {flags} get a"));
            if rejection.is_some() {
                // kvctl dials again until its timeouts end.
                command.env("ETCDCTL_DIAL_TIMEOUT", "5s").env("ETCDCTL_COMMAND_TIMEOUT", "5s");
            }
            let output = command.output().expect("run kvctl");
            let error = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.success(), rejection.is_none(), "{issuers}: {error}");
            assert!(error.contains(rejection.unwrap_or_default()), "{issuers}: {error}");
        }
    }
}
