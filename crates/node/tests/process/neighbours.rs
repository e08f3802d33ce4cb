//! Tests that a member shares its turns between identities, and that `kvctl top` names the busiest.
//! `make bench-neighbours` measures the latencies.

use std::time::Duration;

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::{Caller, start_with_users, unstarted};
use balsa_testkit::process::{Cluster, cli};
use balsa_testkit::wait::until;
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Opens connections to a node, and keeps `calls` puts of `key` open on each.
async fn flood(
    cluster: &Cluster,
    node: usize,
    token: &str,
    key: &str,
    [connections, calls]: [usize; 2],
) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for _ in 0..connections {
        let caller = Caller::at(cluster, node).await.with_token(token);
        for _ in 0..calls {
            let caller = caller.clone();
            let put = format!("Put {{key: {key}}}");
            tasks.spawn(async move {
                loop {
                    // A put may time out on a busy machine.
                    let _ = caller.call(&put).await;
                }
            });
        }
    }
    tasks
}

async fn token(anonymous: &Caller, user: &str) -> String {
    anonymous.login(user).await.token.expect("a login has a token")
}

/// Runs `kvctl top` with more arguments.
async fn top(cluster: &Cluster, arguments: &str) -> String {
    let endpoint = cluster.endpoints().swap_remove(0);
    let line = format!("top --once {arguments}");
    tokio::task::spawn_blocking(move || cli::run(&endpoint, &line)).await.expect("kvctl succeeds")
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn a_flood_waits_outside_of_the_log_while_another_user_writes_at_any_member() {
    const WAITING: &str = r#"balsa_memory_waiting_requests{pool="proposals"}"#;

    for light_node in [0, 1] {
        // With slow syncs, the flood piles up in the member, however slow its client is.
        let mut cluster = unstarted(&balsa(), 2, "");
        cluster.hook_syncs();
        cluster.process(0).spec_mut().env.push(("SYNC_DELAY_MS".into(), "50".into()));
        let anonymous = start_with_users(&mut cluster).await;
        let [flooder, light] = [token(&anonymous, "root").await, token(&anonymous, "ann").await];

        // The users were added from another identity, which counts as a writer for a second.
        let root = anonymous.with_token(&flooder);
        for _ in 0..25 {
            root.run("Put {key: first}").await;
        }

        let _flood = flood(&cluster, 0, &flooder, "flood", [12, 10]).await;
        for _ in 0..10 {
            root.run("Put {key: alone}").await;
            assert_eq!(cluster.metric(0, WAITING).await, 0.0, "a user who is alone never waits");
        }

        let _light = flood(&cluster, light_node, &light, "app/light", [1, 1]).await;
        until("the flood to wait", async || cluster.metric(0, WAITING).await > 12.0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn top_names_the_user_with_the_most_load_over_all_connections_and_members() {
    let mut cluster = unstarted(&balsa(), 2, "");
    let anonymous = start_with_users(&mut cluster).await;
    let [light, flooder] = [token(&anonymous, "root").await, token(&anonymous, "ann").await];

    // Each of the light user's connections is busier than any of the flooder's.
    let _light = flood(&cluster, 0, &light, "light", [5, 2]).await;
    let _here = flood(&cluster, 0, &flooder, "app/flood", [20, 1]).await;
    let _there = flood(&cluster, 1, &flooder, "app/flood", [20, 1]).await;

    until("the flooder to be first", async || {
        let output = top(&cluster, "--user root:pw").await;
        let mut rows = output.lines().skip_while(|line| !line.starts_with("BUSIEST")).skip(1);
        let mut names =
            || rows.next().map(|row| row.split_whitespace().take(3).collect::<Vec<_>>());
        names().is_some_and(|row| row == ["ann", "127.0.0.1", "40"])
            && names().is_some_and(|row| row[0] == "root")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn top_forgets_the_writes_of_an_idle_prefix_but_shows_its_history() {
    let cluster = Cluster::start(1, &[]).await;
    let caller = Caller::at(&cluster, 0).await;
    for _ in 0..200 {
        caller.run("Put {key: old/key, value: abc}").await;
    }

    let keep_writing = async {
        loop {
            caller.run("Put {key: now/key}").await;
            sleep(Duration::from_millis(50)).await;
        }
    };
    let only_busy = until("only the busy prefix to have a rate", async || {
        let view: Value =
            serde_json::from_str(&top(&cluster, "-w json").await).expect("parse JSON");
        let writes = view["writes"].as_array().expect("a list");
        (writes.len() == 1 && writes[0]["prefix"] == "now/").then_some(view)
    });
    let view = tokio::select! {
        view = only_busy => view,
        view = keep_writing => view,
    };

    assert!(view["writes"][0]["per_second"].as_f64().is_some_and(|rate| rate > 0.0), "{view}");
    let space = view["space"].as_array().expect("a list");
    let old = space.iter().find(|usage| usage["prefix"] == "old/").expect("the prefix takes space");
    let figures = ["keys", "bytes", "history_bytes"].map(|name| old[name].as_f64());
    assert_eq!(figures, [1.0, 10.0, 1990.0].map(Some), "{view}");
}
