//! Checks that `kvctl` and `etcdctl` reach a node over TLS with the same flags.

use std::path::Path;
use std::process::Command;

use testkit::etcd;

use crate::node::{self, CLIENT_PORT, Node};

/// The TLS guide, whose script creates the test certificates.
const OPERATIONS: &str = include_str!("../../../../../docs/operations/tls.md");

#[test]
fn kvctl_and_etcdctl_connect_with_the_same_tls_flags() {
    let (directory, host) = (tempfile::tempdir().expect("create temp dir"), node::address());
    let section = OPERATIONS.split("## Set up TLS").nth(1).expect("TLS setup section");
    let script = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh"));
    let script = script.expect("script in TLS setup section").replace("127.0.0.1", &host);
    let made = Command::new("sh").current_dir(&directory).args(["-ec", &script]).output();
    assert!(made.as_ref().is_ok_and(|made| made.status.success()), "{made:?}");

    let (at, plain) = (directory.path().display(), format!("{host}:{CLIENT_PORT}"));
    let (tls, other_host) = (format!("{host}:2479"), format!("{}:2479", node::address()));
    let flags = [
        format!("--listen-client-urls=http://{plain},https://{tls},https://{other_host}"),
        format!("--cert-file={at}/n1.pem"),
        format!("--key-file={at}/n1.key"),
        format!("--trusted-ca-file={at}/ca.pem"),
    ];
    let _node = Node::start_with(&host, &flags);
    let (ca, alice) = ("--cacert ca.pem", "--cert alice.pem --key alice.key");
    for (flags, error) in [
        (format!("https://{tls} {ca} {alice}"), None),
        (format!("{tls} {ca} {alice}"), None),
        (format!("http://{plain} {ca} {alice}"), None),
        (format!("https://{other_host} --insecure-skip-tls-verify {alice}"), None),
        (format!("https://{other_host} {ca} {alice}"), Some("not valid for name")),
        (format!("https://{tls} {alice}"), Some("unknown authority")),
        (format!("https://{tls} {ca}"), Some("client certificate")),
        (format!("{plain} {ca}"), Some("TLS failed")),
        (format!("{tls} {ca} --cert alice.pem"), Some("must both be given")),
        (format!("{tls} {ca} --cert alice.pem --key n1.key"), Some("not the key of alice.pem")),
        (format!("{tls} --cacert missing.pem"), Some("missing.pem: No such file")),
    ] {
        let run = |client: &Path| {
            let limit = if error.is_some() { "1s" } else { "60s" };
            let args = format!("put a b --command-timeout {limit} --endpoints {flags}");
            let mut command = Command::new(client);
            command.env_clear().current_dir(&directory).args(args.split(' '));
            let output = command.output().expect("start client");
            assert_eq!(output.status.success(), error.is_none(), "{command:?}: {output:?}");
            String::from_utf8_lossy(&output.stderr).into_owned()
        };
        run(&etcd::tools().join("etcdctl"));
        let printed = run(Path::new(env!("CARGO_BIN_EXE_kvctl")));
        assert!(printed.contains(error.unwrap_or_default()), "{flags}: {printed}");
    }
}
