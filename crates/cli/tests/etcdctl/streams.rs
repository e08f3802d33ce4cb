//! Runs the long-running commands of both clients side by side: watches, locks, elections and
//! leases.

use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::{Running, run};
use balsa_testkit::wait::until_blocking;
use rustix::process::Signal;

use crate::{clients, start_etcd};

#[tokio::test]
async fn both_clients_print_the_same_changes() {
    on_both_servers(|node| {
        run(node, "put a/first 1");
        let lines = [
            "watch a/ --prefix --rev 2",
            "watch a/ --prefix --rev 2 --prev-kv --hex",
            "watch a/ a0 --rev 2 --prev-kv -w json",
            "watch a/ --prefix --rev 2 --prev-kv -w fields",
            // The script uses tabs, since the line is split at spaces.
            "watch a/ --prefix --rev 2 -- /bin/sh -c echo\t$ETCD_WATCH_REVISION\t\
             $ETCD_WATCH_EVENT_TYPE\t$ETCD_WATCH_KEY\t$ETCD_WATCH_VALUE",
        ];
        let start = |line: &&str| clients().map(|client| Running::start(&client, node, line));
        let mut pairs = lines.each_ref().map(start);
        // All clients print each change before the next is made, so that responses are not batched.
        let mut changes = 1;
        let mut wait = || {
            for pair in &mut pairs {
                for client in pair {
                    let what = format!("change {changes} from {}", client.name);
                    let marks = ["PUT\n", "DELETE\n", "\"Header\""];
                    let count = |output: String| {
                        marks.map(|mark| output.matches(mark).count()).iter().sum::<usize>()
                    };
                    until_blocking(&what, || count(client.output()) >= changes);
                }
            }
            changes += 1;
        };
        wait();
        for line in ["put a/first 2", "put a/second x", "del a/first"] {
            run(node, line);
            wait();
        }
        // The command for the last change may still be running.
        pairs[4].iter_mut().for_each(|client| client.wait_for("\"DELETE\" \"a/first\""));
        for [etcdctl, kvctl] in &pairs {
            assert_eq!(etcdctl.output(), kvctl.output(), "{}", kvctl.name);
            assert_eq!(kvctl.errors(), "", "{}", kvctl.name);
        }
    })
    .await;
}

#[tokio::test]
async fn both_clients_read_what_to_watch_from_standard_input() {
    on_both_servers(|node| {
        run(node, "put a 1");
        run(node, "put b 2");
        let outcomes = clients().map(|client| {
            let mut watch = Running::start(&client, node, "watch -i");
            watch.write("watch a --rev 2");
            watch.wait_for("a\n1\n");
            watch.write("progress");
            watch.wait_for("progress notify: 3\n");
            watch.write("watch b --rev 2 -- /bin/echo 'it has changed'");
            watch.wait_for("it has changed\n");
            watch.write("watch 'c' d --prefix");
            watch.write("bogus");
            watch.write("watch a --bogus");
            let status = watch.wait();
            let errors: Vec<String> = watch.errors().lines().map(str::to_owned).collect();
            (watch.output(), errors, status.code())
        });
        let [etcdctl, kvctl] = outcomes;
        assert_eq!(etcdctl, kvctl);
    })
    .await;
}

#[tokio::test]
async fn the_clients_exclude_each_other_from_a_lock() {
    on_both_servers(|node| {
        let [etcdctl, kvctl] = clients();
        for (first, second) in [(&etcdctl, &kvctl), (&kvctl, &etcdctl), (&kvctl, &kvctl)] {
            let mut holder = Running::start(first, node, "lock backup --ttl 3600");
            holder.wait_for("backup/");
            let mut waiting = Running::start(second, node, "lock backup --ttl 3600");
            let keys = || run(node, "get backup/ --prefix").matches("backup/").count();
            until_blocking("the key of the second client", || keys() >= 2);
            assert_eq!(waiting.output(), "", "the lock is held");

            // A client that gives up leaves the queue.
            let mut impatient = Running::start(second, node, "lock backup --ttl 3600");
            until_blocking("the key of the third client", || keys() >= 3);
            assert_eq!(impatient.stop(Signal::INT), Some(1));
            assert!(impatient.errors().contains("Error: context canceled\n"));

            assert_eq!(holder.stop(Signal::TERM), Some(0), "{}", holder.errors());
            waiting.wait_for("backup/");
            assert_eq!(waiting.stop(Signal::INT), Some(0), "{}", waiting.errors());
            assert_eq!(run(node, "get backup/ --prefix"), "");
        }
    })
    .await;
}

#[tokio::test]
async fn the_clients_elect_and_observe_the_same_leader() {
    on_both_servers(|node| {
        let mut observers = clients().map(|client| Running::start(&client, node, "elect -l chair"));
        let [etcdctl, kvctl] = clients();
        let mut first = Running::start(&etcdctl, node, "elect chair ada");
        first.wait_for("ada\n");
        observers.iter_mut().for_each(|observer| observer.wait_for("ada\n"));
        let mut second = Running::start(&kvctl, node, "elect chair bob");
        let keys = || run(node, "get chair/ --prefix").matches("chair/").count();
        until_blocking("the key of the second candidate", || keys() >= 2);
        assert_eq!(second.output(), "");
        assert_eq!(first.stop(Signal::TERM), Some(0), "{}", first.errors());
        second.wait_for("bob\n");
        observers.iter_mut().for_each(|observer| observer.wait_for("bob\n"));

        // A leader may publish another value.
        let key = second.output().lines().next().expect("key in output").to_owned();
        run(node, &format!("put {key} eve"));
        observers.iter_mut().for_each(|observer| observer.wait_for("eve\n"));
        assert_eq!(second.stop(Signal::INT), Some(0), "{}", second.errors());
        let [etcdctl, kvctl] = &mut observers;
        assert_eq!(kvctl.stop(Signal::INT), Some(0));
        assert_eq!(etcdctl.output(), kvctl.output());
    })
    .await;
}

#[tokio::test]
async fn a_lease_is_renewed_until_it_is_revoked() {
    let cluster = Cluster::start(1, &[]).await;
    let node = cluster.endpoints().remove(0);
    let granted = run(&node, "lease grant 24");
    let lease = granted.split(' ').nth(1).expect("lease ID in output");
    let line = format!("lease keep-alive {lease}");
    let mut renewals = clients().map(|client| Running::start(&client, &node, &line));

    // The second renewal follows after a third of the TTL.
    let renewed = format!("lease {lease} keepalived with TTL(24)\n");
    for renewal in &mut renewals {
        renewal.wait_for(&renewed.repeat(2));
    }

    run(&node, &format!("lease revoke {lease}"));
    for renewal in renewals {
        let rest = renewal.finish().replace(&renewed, "");
        assert_eq!(rest, format!("lease {lease} expired or revoked.\n"));
    }
}

/// Calls `test` with the endpoint of a new etcd node, then with that of a new Balsa node.
async fn on_both_servers(test: impl Fn(&str)) {
    test(&start_etcd().await.endpoints()[0]);
    test(&Cluster::start(1, &[]).await.endpoints()[0]);
}
