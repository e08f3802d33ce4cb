//! Checks that `kvctl` and `etcdctl` reach a node over TLS with the same flags.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use balsa_testkit::process::cli::with_sufficient_timeout;
use balsa_testkit::wait::STEP_TIMEOUT;

use crate::{clients, unstarted_etcd};

/// The TLS guide, whose script creates the test certificates.
const OPERATIONS: &str = include_str!("../../../../docs/operations/tls.md");

#[tokio::test]
async fn kvctl_and_etcdctl_connect_with_the_same_tls_flags() {
    let mut cluster = unstarted_etcd();
    let directory = cluster.directory().to_owned();
    let section = OPERATIONS.split("## Set up TLS").nth(1).expect("TLS setup section");
    let script = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh"));
    // This makes `localhost` a name of the node that its certificate does not list.
    let script = script.expect("script in TLS setup section").replace(",DNS:localhost", "");
    let made = Command::new("sh").current_dir(&directory).args(["-ec", &script]).output();
    assert!(made.as_ref().is_ok_and(|made| made.status.success()), "{made:?}");

    let plain = cluster.endpoints().remove(0);
    let tls = cluster.tls_endpoint(0);
    let other_host = tls.replace("127.0.0.1", "localhost");
    cluster.add_flags(0, &format!("--listen-client-urls=http://{plain},https://{tls}"));
    cluster.add_flags(0, "--cert-file=@/n1.pem --key-file=@/n1.key --trusted-ca-file=@/ca.pem");
    cluster.start_all().await;

    let [etcdctl, kvctl] = clients();
    let ca = "--cacert ca.pem";
    let alice = "--cert alice.pem --key alice.key";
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
        let run = |client: &Path, timeout: Duration| {
            let timeouts = format!("--dial-timeout {timeout:?} --command-timeout {timeout:?}");
            let args = format!("put a b {timeouts} --endpoints {flags}");
            let mut command = Command::new(client);
            command.env_clear().current_dir(&directory).args(args.split(' '));
            let output = command.output().expect("start client");
            assert_eq!(output.status.success(), error.is_none(), "{command:?}: {output:?}");
            String::from_utf8_lossy(&output.stderr).into_owned()
        };
        if let Some(error) = error {
            run(&etcdctl, Duration::from_secs(1));
            with_sufficient_timeout(|timeout| {
                let printed = run(&kvctl, timeout);
                if printed.contains(error) { Ok(()) } else { Err(format!("{flags}: {printed}")) }
            });
        } else {
            run(&etcdctl, STEP_TIMEOUT);
            run(&kvctl, STEP_TIMEOUT);
        }
    }
}
