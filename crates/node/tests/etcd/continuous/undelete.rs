//! `kvctl undelete`, from each kind of source and with both servers.

use std::fs;
use std::path::Path;
use std::process::Command;

use balsa_proto::etcdserverpb::{DeleteRangeRequest, PutRequest};
use balsa_proto::mvccpb::KeyValue;
use balsa_testkit::binaries::balsa;
use balsa_testkit::process::cli::{self, Signal};
use balsa_testkit::process::{Cluster, STEP_TIMEOUT};
use balsa_testkit::wait::until_blocking;
use serde_json::{Value, json};

use super::{Archive, assert_fails, keys_at, outcome, put};
use crate::programs::{QUICK, servers};

/// A member, with an archive and a snapshot file beside it.
struct Site {
    cluster: Cluster,
    archive: Archive,
}

impl Site {
    async fn start(program: &Path, flags: &[&str]) -> Site {
        let cluster = Cluster::start_on(program, 1, &[&QUICK, flags].concat()).await;
        let archive = Archive::beside(&cluster, "archive");
        Site { cluster, archive }
    }

    /// Starts `kvctl`. `FILE` stands for the snapshot file, and `ARCHIVE` for the archive.
    fn spawn(&self, line: &str) -> cli::Running {
        let file = self.cluster.directory().join("snapshot.db");
        let line = line.replace("FILE", &file.display().to_string());
        self.archive.start(&self.cluster.endpoints()[0], &line)
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        outcome(self.spawn(line))
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.try_run(line).expect(line)
    }

    /// The revision and the number of keys of each listed deletion.
    #[track_caller]
    fn deletions(&self, arguments: &str) -> Vec<(i64, u64)> {
        let row = |line| {
            let row: Value = serde_json::from_str(line).expect("parse JSON");
            (row["revision"].as_i64().expect("a revision"), row["keys"].as_u64().expect("a count"))
        };
        self.run(&format!("undelete {arguments} -w json")).lines().map(row).collect()
    }

    /// Each key as `KEY=VALUE`, followed by `@LEASE` if it has one.
    async fn keys(&self) -> Vec<String> {
        let describe = |kv: KeyValue| {
            let lease = if kv.lease == 0 { String::new() } else { format!("@{:x}", kv.lease) };
            format!("{}={}{lease}", kv.key.escape_ascii(), kv.value.escape_ascii())
        };
        keys_at(&self.cluster, 0).await.into_iter().map(describe).collect()
    }

    async fn delete(&self, key: &str) -> i64 {
        let request = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
        let response = self.cluster.connection(0).delete_range(request, STEP_TIMEOUT).await;
        response.expect("delete").header.expect("a header").revision
    }

    fn grant(&self) -> String {
        let granted = self.run("lease grant 1000");
        granted.split(' ').nth(1).expect("an id").trim_start_matches('0').to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_come_back_from_each_source_with_their_leases_and_without_overwriting() {
    for program in servers() {
        for from in ["", "--from FILE", "--from ARCHIVE"] {
            let site = Site::start(&program, &[]).await;
            let _recorder = site.archive.record(&site.cluster, "");
            site.archive.wait_for(1);

            let (alive, ended) = (site.grant(), site.grant());
            for line in [
                "put app/gone early",
                "put app/a old",
                "put app/a 1",
                "put app/b 2",
                &format!("put app/alive 3 --lease {alive}"),
                &format!("put app/ended 4 --lease {ended}"),
                "put other 5",
                "del app/gone",
                "del --prefix app/",
                "del other",
                "put app/b new",
                &format!("lease revoke {ended}"),
                "snapshot save FILE",
            ] {
                site.run(line);
            }
            site.archive.wait_for(12);
            if !from.is_empty() {
                site.run("compact 12");
                assert_eq!(site.deletions("app/"), []);
                assert_fails(site.try_run("undelete app/ --before 10"), "has compacted revision 9");
            }

            assert_eq!(site.deletions(&format!("app/ {from}")), [(9, 1), (10, 3)], "{from}");
            let both = format!("--pattern a*/a* other {from}");
            assert_eq!(site.deletions(&both), [(10, 2), (11, 1)], "{from}");

            let undelete = format!("undelete app/ {from} --before last");
            let shown = "restore      app/a\nkeep         app/b\nrestore      app/alive\n\
                         lease-ended  app/ended\nWould restore 2 keys of revision 9\n";
            let output = site.run(&format!("{undelete} --dry-run"));
            assert!(output.starts_with(shown), "{from}: {output}");
            assert_eq!(site.keys().await, ["app/b=new"]);

            let output = site.run(&undelete);
            assert!(output.contains("because their lease has ended: 1 key"), "{output}");
            let with_lease = format!("app/alive=3@{alive}");
            assert_eq!(site.keys().await, ["app/a=1", &with_lease, "app/b=new"], "{from}");
            assert!(site.run(&undelete).contains("Restored 0 keys"));

            site.run(&format!("{undelete} --overwrite"));
            assert_eq!(site.keys().await, ["app/a=1", &with_lease, "app/b=2"], "{from}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_from_before_the_deletion_is_read_to_its_end() {
    let site = Site::start(&balsa(), &[]).await;
    for line in ["put a 1", "put b 2", "del a", "snapshot save FILE", "put c 3", "del b"] {
        site.run(line);
    }

    assert_eq!(site.deletions("a b c --from FILE"), [(4, 1), (5, 1)]);
    // A repetition must not go back to the deletion before.
    for before in ["last", "last", "6"] {
        let output = site.run(&format!("undelete a b c --from FILE --before {before}"));
        assert!(output.contains("of revision 4"), "{output}");
        assert_eq!(site.keys().await, ["b=2", "c=3"]);
    }

    let file = site.cluster.directory().join("snapshot.db");
    let mut contents = fs::read(&file).expect("read the snapshot");
    contents[9000] ^= 1;
    fs::write(file, contents).expect("write the snapshot");
    assert_fails(site.try_run("undelete a --from FILE --before 4"), "is damaged");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_of_a_listed_deletion_undoes_it() {
    let site = Site::start(&balsa(), &[]).await;
    put(&site.cluster, "a", "1").await;
    let _recorder = site.archive.record(&site.cluster, "");
    site.archive.wait_for(2);
    site.archive.wait_for(put(&site.cluster, "a", "2").await);
    site.archive.wait_for(site.delete("a").await);

    let listed = site.run("undelete a --from ARCHIVE -w json");
    let listed: Value = serde_json::from_str(&listed).expect("parse JSON");
    let before = format!("--before {}", listed["time"].as_str().expect("a time"));
    assert_fails(site.try_run(&format!("undelete a {before}")), "has no times");
    site.run(&format!("undelete a --from ARCHIVE {before}"));
    assert_eq!(site.keys().await, ["a=2"]);

    for (arguments, why) in [
        ("a --from ARCHIVE --before 2", "too early"),
        ("a --from ARCHIVE --before 100", "not been recorded yet"),
        ("a --before 100", "has not reached revision 99"),
        ("a --before 1", "no key exists before"),
        ("a --before yesterday", "name a revision"),
        ("b --before last", "has no deletion of these keys"),
        ("a --from FILE", "No such file"),
        (r"--pattern a\", "is not valid"),
    ] {
        assert_fails(site.try_run(&format!("undelete {arguments}")), why);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_kubernetes_namespace_is_one_deletion_that_begins_with_its_mark() {
    const SHOP: &str = "--pattern /registry/*/shop/* --pattern /registry/namespaces/shop";
    let object = |kind: &str, name: &str, is_marked: bool| {
        let mut object = json!({ "apiVersion": "v1", "kind": kind, "metadata": { "name": name } });
        if is_marked {
            object["metadata"]["deletionTimestamp"] = "2027-01-31T14:05:00Z".into();
        }
        object.to_string()
    };

    let site = Site::start(&balsa(), &[]).await;
    let (namespace, old, pod) =
        ("/registry/namespaces/shop", "/registry/pods/shop/old", "/registry/pods/shop/web");
    put(&site.cluster, namespace, &object("Namespace", "shop", false)).await;
    put(&site.cluster, pod, &object("Pod", "web", false)).await;
    put(&site.cluster, "/registry/secrets/shop/key", "encrypted").await;
    let whole = site.keys().await;
    put(&site.cluster, old, &object("Pod", "old", false)).await;
    let old_marked = put(&site.cluster, old, &object("Pod", "old", true)).await;

    let began = put(&site.cluster, namespace, &object("Namespace", "shop", true)).await;
    put(&site.cluster, pod, &object("Pod", "web", true)).await;
    for key in ["/registry/secrets/shop/key", pod, old] {
        site.delete(key).await;
    }
    let undelete = format!("undelete {SHOP} --before last");
    assert_fails(site.try_run(&undelete), "still deleting the namespace");
    site.delete(namespace).await;

    assert_eq!(site.deletions(SHOP), [(old_marked, 1), (began, 3)]);
    assert!(site.run(&format!("undelete {SHOP}")).contains("2027-01-31T14:05:00.000Z"));
    let output = site.run(&undelete);
    assert!(output.starts_with(&format!("restore      {namespace}\n")), "{output}");
    assert!(output.contains(&format!("terminating  {old}\n")), "{output}");
    assert_eq!(site.keys().await, whole);
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_come_back_after_their_owners_and_before_their_namespace() {
    let site = Site::start(&balsa(), &[]).await;
    let objects = [
        ("Namespace", ""),
        ("Pod", "ReplicaSet"),
        ("ReplicaSet", "Deployment"),
        ("Deployment", ""),
    ];
    for (kind, owner) in objects {
        let owners = if owner.is_empty() { json!([]) } else { json!([{ "uid": owner }]) };
        let metadata = json!({ "name": "shop", "uid": kind, "ownerReferences": owners });
        let object = json!({ "apiVersion": "v1", "kind": kind, "metadata": metadata });
        put(&site.cluster, &format!("/registry/{kind}"), &object.to_string()).await;
    }
    site.run("del --prefix /registry/");

    site.run("undelete /registry/ --before last");
    let revisions: Vec<_> =
        keys_at(&site.cluster, 0).await.iter().map(|kv| kv.mod_revision).collect();
    // By key: the deployment, the namespace, the pod and the replica set.
    assert_eq!(revisions, [7, 9, 8, 7]);
}

#[tokio::test(flavor = "multi_thread")]
async fn large_values_come_back_within_low_limits() {
    for program in servers() {
        let site = Site::start(&program, &["--max-txn-ops=8", "--max-request-bytes=200000"]).await;
        for number in 0..40u8 {
            let value = vec![number; if number % 4 == 0 { 150_000 } else { 0 }].into();
            let request =
                PutRequest { key: vec![b'k', number].into(), value, ..Default::default() };
            site.cluster.connection(0).put(request, STEP_TIMEOUT).await.expect("put");
        }
        let whole = site.keys().await;

        site.run("del --prefix k");
        assert_eq!(site.deletions("k"), [(42, 40)]);
        site.run("undelete k --before 42");
        assert!(site.keys().await == whole);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_undelete_can_be_repeated_and_keeps_what_was_written_meanwhile() {
    const KEYS: usize = 300;
    // With one key in each transaction, the writes take long enough to interrupt them.
    let site = Site::start(&balsa(), &["--max-txn-ops=2"]).await;
    for number in 0..KEYS {
        put(&site.cluster, &format!("k{number:03}"), "old").await;
    }
    site.run("del --prefix k");

    // An attempt counts only if it was paused between its comparison and its last write.
    let pause_midway = async || loop {
        site.run("del --prefix k");
        let command = site.spawn(&format!("undelete k --before {}", KEYS + 2));
        while site.keys().await.is_empty() {
            assert_eq!(command.errors(), "");
        }
        command.signal(Signal::STOP);
        if site.keys().await.len() < KEYS - 10 {
            return command;
        }
    };

    let mut interrupted = pause_midway().await;
    interrupted.signal(Signal::INT);
    assert_eq!(interrupted.stop(Signal::CONT), Some(1));
    let advice = format!("repeat the command with --before {}", KEYS + 2);
    assert!(interrupted.errors().contains(&advice), "{}", interrupted.errors());
    site.run(&format!("undelete k --before {}", KEYS + 2));
    assert_eq!(site.keys().await.len(), KEYS);

    let overtaken = pause_midway().await;
    put(&site.cluster, "k299", "new").await;
    overtaken.signal(Signal::CONT);
    let output = overtaken.finish();
    assert!(output.contains("keep         k299\nRestored 299 keys"), "{output}");
    assert_eq!(site.keys().await[KEYS - 2..], ["k298=old", "k299=new"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_with_only_a_certificate_and_one_prefix_gets_keys_back() {
    let mut cluster = Cluster::unstarted(1, &[], &[]);
    let guide = include_str!("../../../../../docs/operations/tls.md");
    let section = guide.split("## Set up TLS").nth(1).expect("TLS setup section");
    let script = section.split("```").nth(1).and_then(|block| block.strip_prefix("sh"));
    let mut shell = Command::new("sh");
    let made = shell.current_dir(cluster.directory()).args(["-ec", script.expect("a script")]);
    assert!(made.output().is_ok_and(|made| made.status.success()));

    let (plain, tls) = (cluster.endpoints().remove(0), cluster.tls_endpoint(0));
    cluster.add_flags(0, &format!("--listen-client-urls=http://{plain},https://{tls}"));
    cluster.add_flags(0, "--cert-file=@/n1.pem --key-file=@/n1.key --trusted-ca-file=@/ca.pem");
    cluster.add_flags(0, "--client-cert-auth");
    cluster.start_all().await;

    let site = Site { archive: Archive::beside(&cluster, "archive"), cluster };
    for line in [
        "put app/a 1",
        "put other 2",
        "snapshot save FILE",
        "del --prefix app/",
        "user add root --no-password",
        "user grant-role root root",
        "user add alice --no-password",
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "user grant-role alice app",
        "auth enable",
    ] {
        site.run(line);
    }

    let at = site.cluster.directory().display();
    let as_alice = |line: &str| {
        let flags = format!("--cacert {at}/ca.pem --cert {at}/alice.pem --key {at}/alice.key");
        outcome(site.archive.start(&format!("https://{tls}"), &format!("{line} {flags}")))
    };
    until_blocking("the TLS port", || as_alice("get app/a"));
    for from in [String::new(), format!("--from {at}/snapshot.db")] {
        as_alice(&format!("undelete app/ {from} --before last")).expect("undelete");
        assert_eq!(as_alice("del app/a").as_deref(), Ok("1\n"));
        assert_fails(as_alice(&format!("undelete other {from}")), "permission denied");
    }
}
