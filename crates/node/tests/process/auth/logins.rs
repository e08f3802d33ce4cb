//! Tests of many concurrent logins.

use std::time::{Duration, Instant};

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::{Caller, start_with_users, unstarted};
use balsa_testkit::wait::until;
use tokio::task::JoinSet;

/// Attempts 100 concurrent logins as `root`, which must fail. Yields their errors.
fn flood(caller: &Caller, password: fn(usize) -> String) -> JoinSet<String> {
    let attempt = |number| {
        let caller = caller.clone();
        let line = format!("Authenticate {{name: root, password: {}}}", password(number));
        async move { caller.call(&line).await.expect_err("the password is wrong") }
    };
    (0..100).map(attempt).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_of_one_wrong_password_do_not_block_the_right_one() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    for _ in 0..2 {
        let retries = flood(&anonymous, |_| "old".to_owned());
        anonymous.login("root").await;
        for error in retries.join_all().await {
            assert!(error.contains("authentication failed"), "a retry was throttled: {error}");
        }
    }
    assert_eq!(cluster.metric(0, "balsa_logins_failed_total").await, 200.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_are_slowed_down_counted_and_logged() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    let start = Instant::now();
    let mut guesses = flood(&anonymous, |number| format!("guess{number}"));
    for _ in 0..7 {
        guesses.join_next().await.expect("a guess is pending").expect("task panicked");
    }
    assert!(start.elapsed() >= Duration::from_millis(100 + 200));
    // The remaining guesses would take minutes. Another user must not queue behind them.
    anonymous.login("ann").await;
    // The first five are always checked. Later ones are rejected unchecked if they wait too long.
    assert!((5.0..50.0).contains(&cluster.metric(0, "balsa_logins_failed_total").await));
    cluster.wait_for_log(0, &["invalid authentication", "root", "127."]).await;
    drop(guesses);
    anonymous.login("root").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_logins_do_not_count_as_wrong_passwords() {
    const CANCELED: &str = r#"grpc_server_handled_total{grpc_code="Canceled",grpc_method="Authenticate",grpc_service="etcdserverpb.Auth",grpc_type="unary"}"#;

    let mut cluster = unstarted(&balsa(), 1, "--bcrypt-cost=8");
    let anonymous = start_with_users(&mut cluster).await;
    until("eight logins to be canceled while the node serves them", async || {
        let is_open = async || cluster.metric(0, "balsa_open_requests").await > 0.0;
        tokio::select! {
            _ = anonymous.login("root") => {}
            () = until("an open login", is_open) => {}
        }
        cluster.metric(0, CANCELED).await >= 8.0
    })
    .await;

    anonymous.login("root").await;
    assert_eq!(cluster.metric(0, "balsa_logins_failed_total").await, 0.0);
}

/// A member must not start the TTL of a token only when it applies the login.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_token_does_not_work_at_a_member_that_applies_its_login_late() {
    let mut cluster = unstarted(&balsa(), 3, "--auth-token-ttl=1");
    cluster.start_all_stable().await;
    let leader = cluster.wait_leader().await;
    let late = cluster.others(leader)[0];
    start_with_users(&mut cluster).await;
    let at_late = Caller::at(&cluster, late).await.login("ann").await;

    cluster.process(late).pause().expect("pause node");
    let token = Caller::at(&cluster, leader).await.login("root").await.token;
    // The shortest TTL, and its tolerance of 100 ms. Polling for the expiry would renew the token.
    tokio::time::sleep(Duration::from_millis(1_200)).await;
    cluster.process(late).resume().expect("resume node");

    Caller { token, ..at_late }.is_rejected("Put {key: a}", "invalid auth token").await;
}
