//! Tests the short forms that people type: names for members, and a port for an endpoint.

use balsa_testkit::binaries::kvctl;
use balsa_testkit::process::Cluster;
use balsa_testkit::process::cli::{Running, run};

#[tokio::test]
async fn members_are_selected_by_name() {
    let mut cluster = Cluster::start_stable(3, &[]).await;
    let endpoints = cluster.endpoints().join(",");
    let [first, second, third] = [cluster.id(0).await, cluster.id(1).await, cluster.id(2).await];

    assert!(run(&endpoints, "move-leader n2").ends_with(&format!(" to {second:x}\n")));
    cluster.kill_node(0);
    assert!(run(&endpoints, "move-leader n3").ends_with(&format!(" to {third:x}\n")));

    let updated = run(&endpoints, "member update n1 --peer-urls=http://127.0.0.1:1");
    assert!(updated.contains(&format!("{first:x} updated")), "{updated}");
    let removed = run(&endpoints, "member remove n1");
    assert!(removed.contains(&format!("{first:x} removed")), "{removed}");

    for (line, code, error) in [
        ("member promote n2", 1, "can only promote a learner member".to_owned()),
        ("member remove n9", 128, format!("n2 ({second:x}), n3 ({third:x})")),
    ] {
        let mut client = Running::start(&kvctl(), &endpoints, line);
        assert_eq!(client.wait().code(), Some(code), "{line}");
        assert!(client.errors().contains(&error), "{line}: {}", client.errors());
    }
}

#[tokio::test]
async fn a_port_alone_is_an_endpoint_on_this_machine() {
    let cluster = Cluster::start(1, &[]).await;
    let port = cluster.endpoints()[0].replace("127.0.0.1", "");
    assert_eq!(run(&port, "put colour green"), "OK\n");
    assert_eq!(run(&format!("http://{port}"), "get colour"), "colour\ngreen\n");
}

#[test]
fn the_version_is_a_flag_too() {
    assert_eq!(run("127.0.0.1:1", "--version"), run("127.0.0.1:1", "version"));
}
