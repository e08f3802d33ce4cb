//! Archives in a mock of an S3 server, which is slow, refuses requests or has a private CA. These
//! need a `kvctl` with the feature `s3`.

use std::collections::{BTreeMap, HashMap};
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use balsa_proto::etcdserverpb::PutRequest;
use balsa_raft_core::Random;
use balsa_testkit::client::http_get;
use balsa_testkit::ports;
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::snapshots::random_value;
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::{until, until_blocking};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use super::{Archive, assert_fails, outcome, put, wait_for_log};
use crate::programs::QUICK;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the full build of kvctl; run by `make test-long`"]
async fn a_recorder_whose_bucket_refuses_everything_exits_with_the_remedy() {
    let source = Cluster::start(1, &QUICK).await;
    for (status, remedy) in [(403, "AWS_ACCESS_KEY_ID"), (501, "If-None-Match")] {
        let archive = Bucket::new(move |method, _| (method == "PUT").then_some(status)).serve(None);
        assert_fails(outcome(archive.record(&source, "")), remedy);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the full build of kvctl; run by `make test-long`"]
async fn the_variables_of_a_bucket_are_cleaned_or_refused() {
    let source = Cluster::start(1, &QUICK).await;
    let mut archive = Bucket::new(|_, _| None).serve(None);
    archive.variables.push(("AWS_REGION", "eu-west-1".to_owned()));
    for (_, value) in &mut archive.variables {
        *value = format!("\"{value}\"\r\n");
    }
    let _recorder = archive.record(&source, "");
    archive.wait_for(1);

    for (name, value) in [
        ("AWS_ACCESS_KEY_ID", "dum\nmy"),
        ("AWS_SESSION_TOKEN", "a\rb"),
        ("AWS_REGION", "eu west"),
        ("AWS_ENDPOINT", "127.0.0.1:9000"),
        ("AWS_ENDPOINT", "http:/127.0.0.1:9000"),
        ("AWS_ENDPOINT", "http://127.0.0.1:9000\\"),
        ("AWS_ENDPOINT", "http://127.0.0.1:9000/a b"),
    ] {
        archive.variables.push((name, value.to_owned()));
        assert_fails(archive.run("backup list ARCHIVE"), &format!("{name} "));
        archive.variables.pop();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the full build of kvctl; run by `make test-long`"]
async fn a_recorder_is_not_ready_while_its_snapshots_are_refused() {
    let source = large_source(4).await;
    let archive = Bucket::new(|_, bytes| (bytes > 1 << 20).then_some(413)).serve(None);
    let address = ports::address().to_string();
    let recorder = archive.record(&source, &format!("--listen-metrics={address}"));

    wait_for_log(&recorder, "Raise its limit");
    assert!(http_get(&address, "/metrics", STEP_TIMEOUT).await.is_ok());
    assert!(http_get(&address, "/readyz", STEP_TIMEOUT).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 40 seconds, and needs the full build of kvctl; run by `make test-long`"]
async fn a_snapshot_is_completed_over_a_slow_link() {
    let source = large_source(8).await;
    let delay = |_: &str, bytes| {
        thread::sleep(Duration::from_secs_f64(bytes as f64 / 250_000.0));
        None
    };
    let archive = Bucket::new(delay).serve(None);
    let address = ports::address().to_string();
    let _recorder = archive.record(&source, &format!("--listen-metrics={address}"));

    until("a ready recorder", async || http_get(&address, "/readyz", STEP_TIMEOUT).await).await;
    archive.run("backup verify ARCHIVE").expect("the archive is intact");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the full build of kvctl; run by `make test-long`"]
async fn snapshots_expire_without_bulk_deletes_and_versioning_is_reported() {
    let source = Cluster::start(1, &QUICK).await;
    let archive = Bucket::new(|method, _| (method == "POST").then_some(405)).serve(None);
    let recorder = archive.record(&source, "--snapshot-interval=200ms --retention=500ms");

    let oldest = || archive.wait_for(1)[0]["snapshot"].as_u64();
    let first = oldest();
    until_blocking("an expired snapshot", || oldest() > first);
    wait_for_log(&recorder, "noncurrent versions");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the full build of kvctl; run by `make test-long`"]
async fn a_private_ca_needs_its_variable_and_a_profile_is_refused() {
    let source = Cluster::start(1, &QUICK).await;
    let file = |name| source.directory().join(name);
    Ca::new(source.directory(), "ca").issue("bucket", &["127.0.0.1"]);
    let certificate = CertificateDer::from_pem_file(file("bucket.pem")).expect("read");
    let key = PrivateKeyDer::from_pem_file(file("bucket.key")).expect("read");
    let tls = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()
        .expect("the defaults are valid")
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key);
    let mut archive = Bucket::new(|_, _| None).serve(Some(Arc::new(tls.expect("configure TLS"))));
    assert_fails(archive.run("backup list ARCHIVE"), "Name that CA's file in AWS_CA_BUNDLE");

    archive.variables.push(("AWS_CA_BUNDLE", file("bucket.key").display().to_string()));
    assert_fails(archive.run("backup list ARCHIVE"), "has no certificate in PEM");
    archive.variables.push(("AWS_CA_BUNDLE", file("ca.pem").display().to_string()));
    let _recorder = archive.record(&source, "");
    archive.wait_for(put(&source, "key", "value").await);

    archive.variables.extend([("AWS_PROFILE", "a".into()), ("AWS_ACCESS_KEY_ID", String::new())]);
    assert_fails(archive.run("backup list ARCHIVE"), "AWS_PROFILE is not supported");
}

/// A store with this many MiB that do not compress. Its history is compacted, so that only a
/// snapshot has them.
async fn large_source(mebibytes: usize) -> Cluster {
    let source = Cluster::start(1, &QUICK).await;
    let value = |key: usize| PutRequest {
        key: key.to_string().into(),
        value: random_value(&mut Random::new(key as u64), 1 << 20),
        ..PutRequest::default()
    };
    for key in 0..mebibytes {
        source.connection(0).put(value(key), STEP_TIMEOUT).await.expect("put");
    }
    let revision = put(&source, "small", "").await;
    source.connection(0).compact(revision, STEP_TIMEOUT).await.expect("compact");
    source
}

/// Gets a request's method and size, and returns the status with which to refuse it, if any.
type Filter = dyn Fn(&str, usize) -> Option<u16> + Send + Sync;

/// A versioned bucket with the four operations that an archive uses.
struct Bucket {
    objects: Mutex<BTreeMap<String, Vec<u8>>>,
    filter: Box<Filter>,
}

impl Bucket {
    fn new(filter: impl Fn(&str, usize) -> Option<u16> + Send + Sync + 'static) -> Arc<Bucket> {
        Arc::new(Bucket { objects: Mutex::default(), filter: Box::new(filter) })
    }

    /// Serves the bucket until the process ends, and returns an archive in it.
    fn serve(self: Arc<Bucket>, tls: Option<Arc<ServerConfig>>) -> Archive {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = format!("{scheme}://{}", listener.local_addr().expect("get the address"));

        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let bucket = Arc::clone(&self);
                let tls = tls.clone().map(|tls| ServerConnection::new(tls).expect("set up TLS"));
                thread::spawn(move || match tls {
                    Some(tls) => bucket.exchange(StreamOwned::new(tls, socket)),
                    None => bucket.exchange(socket),
                });
            }
        });

        let fixed = [
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_ENDPOINT", &endpoint),
        ];
        let variables = fixed.map(|(name, value)| (name, value.to_owned())).into();
        Archive { location: "s3://bucket/main".to_owned(), variables }
    }

    /// Responds to one HTTP request.
    fn exchange(&self, socket: impl Read + Write) -> io::Result<()> {
        let mut socket = BufReader::new(socket);
        let lines = socket.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let length =
            head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        socket.read_exact(&mut body)?;

        let words: Vec<&str> = head.iter().take(1).flat_map(|line| line.split(' ')).collect();
        let [method, target, _] = words[..] else { return Ok(()) };
        let (status, body) = match (self.filter)(method, body.len()) {
            Some(status) => (status, Vec::new()),
            None => self.respond(method, &target.replace("%2F", "/"), body),
        };

        let head = format!(
            "HTTP/1.1 {status} -\r\nConnection: close\r\nETag: \"1\"\r\nx-amz-version-id: 1\r\n\
             Last-Modified: Fri, 01 Jan 2027 00:00:00 GMT\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        socket.get_mut().write_all(&[head.into_bytes(), body].concat())?;
        socket.get_mut().flush()
    }

    fn respond(&self, method: &str, target: &str, body: Vec<u8>) -> (u16, Vec<u8>) {
        let mut objects = self.objects.lock().expect("no thread has panicked");
        if let Some((_, query)) = target.split_once('?') {
            let query: HashMap<_, _> =
                query.split('&').filter_map(|pair| pair.split_once('=')).collect();
            let after = query.get("start-after").copied().unwrap_or_default();
            let keys =
                objects.keys().filter(|key| key.starts_with(query["prefix"]) && ***key > *after);
            let entry = |key| {
                format!(
                    "<Contents><Key>{key}</Key><Size>1</Size><LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
                )
            };
            let entries: String = keys.map(entry).collect();
            return (200, format!("<ListBucketResult>{entries}</ListBucketResult>").into());
        }

        let key = target.trim_start_matches("/bucket/").to_owned();
        match (method, objects.get(&key)) {
            ("GET", Some(object)) => (200, object.clone()),
            ("PUT", Some(_)) => (412, Vec::new()),
            ("PUT", None) => (200, objects.insert(key, body).unwrap_or_default()),
            ("DELETE", _) => (200, objects.remove(&key).unwrap_or_default()),
            _ => (404, Vec::new()),
        }
    }
}
