//! Files and variables as people save them give the clean input's result, or name what is wrong.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use age::pq::Identity;
use age::secrecy::ExposeSecret as _;
use balsa_testkit::binaries::{balsa, kvctl};
use balsa_testkit::process::certificates::Ca;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};

use crate::joining::{assert_exits, unset};

/// The ways to save a text that must not change its meaning.
const FORMS: [fn(&str) -> Vec<u8>; 4] = [
    |text| format!("\u{feff}{}", text.replace('\n', "\r\n")).into(),
    |text| text.trim_end().into(),
    |text| format!("\u{feff}{text}\n").encode_utf16().flat_map(u16::to_le_bytes).collect(),
    |text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_be_bytes).collect(),
];

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_file_works_in_every_saved_form() {
    for save in FORMS {
        let mut cluster = Cluster::unstarted(1, &[], &[]);
        let (files, path) = write_files(&mut cluster);
        for (name, text) in files {
            fs::write(path(name), save(&text)).expect("write a file");
        }
        // Each part of a bundle keeps its byte order mark, and may lack its last line end.
        let other = Ca::new(cluster.directory(), "other").pem();
        let ca = fs::read(path("ca.pem")).expect("read the CA");
        if !ca.contains(&0) {
            fs::write(path("ca.pem"), [save(&other), ca].concat()).expect("write the bundle");
        }

        cluster.process(0).start().expect("start the node");
        let endpoint = format!("https://{}", cluster.tls_endpoint(0));
        let config = format!("--config {}", path("kvctl.yaml"));
        assert_eq!(run(&endpoint, &format!("{config} put a b")), "OK\n");
        let key = format!("--backup-key-file {}", path("backup.key"));
        run(&endpoint, &format!("{config} snapshot save {} {key}", path("db")));
        assert!(fs::read(path("db")).expect("read the snapshot").starts_with(b"age-encryption"));
        // The password was set without the marks.
        run(&endpoint, &format!("{config} --user root:pw get a"));

        let revoked = format!("--cert {} --key {}", path("old.pem"), path("old.key"));
        let line = format!("{config} {revoked} --command-timeout 2s get a");
        assert!(!Running::start(&kvctl(), &endpoint, &line).wait().success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_in_an_unknown_encoding_is_refused_with_its_cause() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let (files, path) = write_files(&mut cluster);
    let endpoint = cluster.endpoints().remove(0);
    for (name, text) in &files {
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(path(name), utf16).expect("write a file");

        let message = if matches!(*name, "kvctl.yaml" | "client.pem" | "client.key" | "backup.key")
        {
            let (config, key) = (path("kvctl.yaml"), path("backup.key"));
            let line =
                format!("--config {config} snapshot save {} --backup-key-file {key}", path("db"));
            let mut client = Running::start(&kvctl(), &endpoint, &line);
            assert!(!client.wait().success(), "{name}");
            client.errors()
        } else {
            cluster.process(0).start().expect("start the node");
            assert!(!cluster.process(0).wait(STEP_TIMEOUT).expect("the node exits").success());
            cluster.log(0).lines().last().expect("the node says why").to_owned()
        };
        assert!(message.contains(name) && message.contains("UTF-16"), "{name}: {message}");
        fs::write(path(name), text).expect("write a file");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_work_with_line_ends_space_and_quotation_marks() {
    for (before, after) in [("", "\n"), ("\"", "\"\r"), ("\u{feff} '", "' \r\n")] {
        let mut cluster =
            Cluster::unstarted(1, &[], &[("\u{feff}ETCD_ROOT_PASSWORD", "pw\r\n".into())]);
        let (data_dir, endpoint) =
            (cluster.directory().join("data"), cluster.endpoints().remove(0));
        let saved = |value: &str| format!("{before}{value}{after}");
        for (flag, value) in [
            ("data-dir", data_dir.display().to_string()),
            ("name", "n1".to_owned()),
            ("listen-client-urls", format!("http://{endpoint}")),
            ("initial-cluster", format!("n1={}", cluster.peer_url(0))),
            ("quota-backend-bytes", "1GiB".to_owned()),
            ("memory-limit", "512m".to_owned()),
            ("pre-vote", "true".to_owned()),
        ] {
            unset(&mut cluster, 0, &format!("--{flag}"));
            let name = format!("ETCD_{}", flag.to_uppercase().replace('-', "_"));
            cluster.process(0).spec_mut().env.push((name.into(), saved(&value).into()));
        }
        cluster.process(0).start().expect("start the node");

        let variables = [
            ("KVCTL_USER", saved("root")),
            ("ETCDCTL_PASSWORD", "pw\n".to_owned()),
            ("KVCTL_WRITE_OUT", saved("json")),
        ];
        let client = Running::start_with_env(
            &kvctl(),
            &saved(&endpoint),
            &["endpoint", "status"],
            &variables,
        );
        assert!(client.finish().contains("\"dbSizeQuota\":1073741824"));
        assert!(data_dir.join("member").exists());
    }
}

/// etcd and earlier releases have put the data there.
#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_whose_name_has_a_line_end_is_still_found() {
    let mut cluster = Cluster::start(1, &[]).await;
    let endpoint = cluster.endpoints().remove(0);
    run(&endpoint, "put a b");
    cluster.kill_node(0);
    let data_dir = cluster.directory().join("n1\r");
    fs::rename(cluster.directory().join("n1"), &data_dir).expect("rename the directory");

    unset(&mut cluster, 0, "--data-dir");
    cluster.process(0).spec_mut().env.push(("ETCD_DATA_DIR".into(), data_dir.into()));
    cluster.start_all().await;
    assert_eq!(run(&endpoint, "get a"), "a\nb\n");
    cluster.wait_for_log(0, &["ETCD_DATA_DIR has quotation marks, space or a line end"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quotation_marks_around_a_password_are_named() {
    let mut cluster = Cluster::unstarted(1, &[], &[("ETCD_ROOT_PASSWORD", "\"pw\"".into())]);
    cluster.process(0).start().expect("start the node");
    cluster.wait_for_log(0, &["quotation marks around it, which count as part of it"]).await;

    let endpoint = cluster.endpoints().remove(0);
    run(&endpoint, "--user root:\"pw\" get a");
    let mut client = Running::start(&kvctl(), &endpoint, "--user root:pw get a");
    assert!(!client.wait().success());
    assert!(client.errors().contains("quotation marks"), "{}", client.errors());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_variable_or_an_argument_that_is_not_utf_8_is_refused() {
    let latin_1: OsString = OsStr::from_bytes(b"gr\xf6\xdfe").into();
    let mut cluster = Cluster::unstarted(1, &[], &[("ETCD_ROOT_PASSWORD", latin_1.clone())]);
    assert_exits(&mut cluster, 0, 2, &["ETCD_ROOT_PASSWORD is not in UTF-8"]);

    let server = Command::new(balsa()).arg("--name").arg(&latin_1).output();
    let client = Command::new(kvctl()).args(["get", "a"]).env("KVCTL_PASSWORD", &latin_1).output();
    for (output, code) in [(server, 2), (client, 128)] {
        let output = output.expect("run the program");
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains("not in UTF-8"), "{output:?}");
    }
}

/// Configures a node and `kvctl` with one file of each kind. Returns the names and the contents of
/// those files, and a function that gives a file's path.
fn write_files(
    cluster: &mut Cluster,
) -> (Vec<(&'static str, String)>, impl Fn(&str) -> String + use<>) {
    let directory = cluster.directory().display().to_string();
    let ca = Ca::new(cluster.directory(), "ca");
    cluster.issue_for(&ca, 0);
    ["client", "old", "jwt"].into_iter().for_each(|name| ca.issue(name, &[]));
    ca.revoke(&["old"]);

    let (clients, peers) = (cluster.tls_endpoint(0), cluster.peer_url(0));
    let server = format!(
        "data-dir: {directory}/n1
listen-client-urls: https://{clients}
listen-peer-urls: {peers}
disk-reserve-bytes: 0
bcrypt-cost: 4
auth-token: jwt,sign-method=ES384,priv-key={directory}/jwt.key,pub-key={directory}/jwt.pem
client-transport-security:
  cert-file: {directory}/node0.pem
  key-file: {directory}/node0.key
  trusted-ca-file: {directory}/ca.pem
  crl-file: {directory}/crl.pem
"
    );
    let client = format!(
        "cacert: {directory}/ca.pem
cert: {directory}/client.pem
key: {directory}/client.key
user: root
password-file: {directory}/password
"
    );
    ca.write("balsa.yaml", server);
    ca.write("kvctl.yaml", client);
    ca.write("password", "pw\n");
    ca.write("backup.key", format!("{}\n", Identity::generate().to_string().expose_secret()));
    cluster.add_flags(0, "--config-file=@/balsa.yaml --root-password-file=@/password");

    let path = move |name: &str| format!("{directory}/{name}");
    let names = "balsa.yaml password ca.pem crl.pem node0.pem node0.key jwt.pem jwt.key \
        kvctl.yaml client.pem client.key backup.key";
    let read = |name| (name, fs::read_to_string(path(name)).expect("read a file"));
    (names.split(' ').map(read).collect(), path)
}
