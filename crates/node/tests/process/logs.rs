//! Test of the log lines for operators.

use testkit::process::{CALL_TIMEOUT, Cluster};

/// A leader that steps down must log the reason: a transfer, a lost quorum or a higher term. All
/// log lines must name members by the ids that `member list` shows, because other commands need
/// these ids.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_log_why_they_step_down_and_logs_use_the_ids_of_member_list() {
    let mut cluster = Cluster::start(3, &["--log-level", "debug"]).await;
    let first = cluster.wait_leader().await;
    let [next, last] = cluster.others(first)[..] else { panic!("three members have two others") };

    let next_id = cluster.id(next).await;
    cluster
        .connection(first)
        .move_leader(next_id, CALL_TIMEOUT)
        .await
        .expect("transfer leadership");
    let successor = format!("{next_id:x} (n{})", next + 1);
    cluster
        .wait_for_log(first, &["stepping down", "a leadership transfer was requested", &successor])
        .await;

    let (url, is_learner) = (cluster.peer_url(3), true);
    let added = cluster.connection(next).add_member(&url, is_learner, CALL_TIMEOUT).await;
    let added = added.expect("add member");
    let rejected = cluster.connection(next).promote_member(added, CALL_TIMEOUT).await;
    rejected.expect_err("transfer to a member that never started");
    cluster.wait_for_log(next, &["rejected", &format!("promote {added:x}")]).await;
    cluster.connection(next).remove_member(added, CALL_TIMEOUT).await.expect("remove member");

    cluster.kill_node(first);
    cluster.kill_node(last);
    cluster.wait_for_log(next, &["stepping down", "no quorum responded"]).await;
    assert_eq!(cluster.metric(next, "balsa_leader_step_downs_total").await, 1.0);

    // An id in another form is `n` with many hexadecimal digits, or `NodeId(…)`.
    for node in 0..3 {
        for line in cluster.log(node).lines() {
            let is_id = |word: &str| {
                let digits = word.strip_prefix('n').unwrap_or_default();
                digits.len() >= 12 && digits.chars().all(|digit| digit.is_ascii_hexdigit())
            };
            let mut words = line.split(|letter: char| !letter.is_ascii_alphanumeric());
            assert!(!words.any(is_id) && !line.contains("NodeId("), "{line}");
        }
    }
}
