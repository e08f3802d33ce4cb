//! Tests of many concurrent logins.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::{Caller, start_with_users, unstarted};
use testkit::binaries::balsa;
use testkit::etcd::tools as etcd_tools;
use testkit::process::Cluster;

/// Sends 100 concurrent copies of a request.
fn flood(caller: &Caller, line: &'static str) -> JoinSet<bool> {
    let call = |caller: Caller| async move { caller.call(line).await.is_ok() };
    std::iter::repeat_n(caller.clone(), 100).map(call).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_passwords_are_slowed_down_counted_and_logged() {
    let mut cluster = unstarted(&balsa(), 1, "");
    let anonymous = start_with_users(&mut cluster).await;
    let began = Instant::now();
    let mut guesses = flood(&anonymous, "Authenticate {name: root, password: guess}");
    for _ in 0..9 {
        assert!(!guesses.join_next().await.expect("a guess is pending").expect("task panicked"));
    }
    assert!(began.elapsed() >= Duration::from_millis(100 + 200 + 400 + 800));
    // The remaining guesses would take minutes. Another user must not queue behind them.
    anonymous.login("ann").await;
    assert!((9.0..50.0).contains(&cluster.metric(0, "balsa_logins_failed_total").await));
    cluster.wait_for_log(0, &["invalid authentication", "root", "127."]).await;
    drop(guesses);
    anonymous.login("root").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes a minute, and needs an idle machine; run by `make test-long`"]
async fn a_hundred_logins_at_once_hardly_delay_reads_and_writes() {
    for program in [etcd_tools().join("etcd"), balsa()] {
        let mut cluster = unstarted(&program, 1, "--bcrypt-cost=10");
        let anonymous = start_with_users(&mut cluster).await;
        let ann = Caller::at(&cluster, 0).await.login("ann").await;
        let measure = async || {
            let began = Instant::now();
            ann.run("Put {key: app/k}\nRange {key: app/k}").await;
            began.elapsed()
        };
        let (mut alone, mut beside) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            for _ in 0..2000 {
                alone.push(measure().await);
            }
            let logins = flood(&anonymous, "Authenticate {name: root, password: pw}");
            let logins = tokio::spawn(logins.join_all());
            while !logins.is_finished() {
                beside.push(measure().await);
            }
            assert_eq!(logins.await.expect("task panicked"), [true; 100]);
        }
        let [alone, beside] = [alone, beside].map(|mut times| {
            times.sort_unstable();
            [50, 99].map(|percent| times[times.len() * percent / 100])
        });
        println!(
            "{program:?}: p50 and p99 of a put and a get: {alone:?}, beside logins {beside:?}"
        );
        if program == balsa() {
            assert!(beside[0] <= alone[0].mul_f64(1.5));
            // A thread may wait for one scheduler time slice, but not for a password hash.
            assert!(beside[1] <= alone[1] + Duration::from_millis(5));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_logins_do_not_count_as_wrong_passwords() {
    let mut cluster = Cluster::unstarted(1, &["--bcrypt-cost=10"], &[]);
    let anonymous = start_with_users(&mut cluster).await;
    for _ in 0..20 {
        let login = anonymous.call("Authenticate {name: root, password: pw}");
        let _ = tokio::time::timeout(Duration::from_millis(10), login).await;
    }
    // After 20 wrong passwords, this would wait for half a minute.
    let login = tokio::time::timeout(Duration::from_secs(20), anonymous.login("root"));
    login.await.expect("the login is not delayed");
    assert_eq!(cluster.metric(0, "balsa_logins_failed_total").await, 0.0);
}

/// A member starts the TTL of a token when it applies the login.
#[tokio::test(flavor = "multi_thread")]
async fn an_expired_token_does_not_work_at_a_member_that_applies_its_login_late() {
    let mut cluster = unstarted(&balsa(), 3, "--auth-token-ttl=2");
    start_with_users(&mut cluster).await;
    let leader = Caller::at(&cluster, 0).await.login("root").await;
    let id = leader.call("Status {}").await.expect("get status");
    let late = if id["leader"] == id["header"]["memberId"] { 1 } else { 0 };
    let (at_late, other) = (Caller::at(&cluster, late).await, Caller::at(&cluster, 2).await);
    cluster.process(late).pause().expect("pause node");
    let root = other.login("root").await;
    // Polling for the expiry would renew the token.
    tokio::time::sleep(Duration::from_secs(7)).await;
    cluster.process(late).resume().expect("resume node");
    at_late.login("ann").await.run("Put {key: app/a}").await;
    let token = root.token.as_deref().expect("token");
    at_late.with_token(token).is_rejected("Put {key: a}", "invalid auth token").await;
}
