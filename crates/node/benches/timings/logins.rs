//! Measures how much logins delay other calls.

use std::time::{Duration, Instant};

use balsa_testkit::binaries::balsa;
use balsa_testkit::process::auth::{Caller, start_with_users, unstarted};
use futures_util::future::join_all;

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_logins_at_once_hardly_delay_reads_and_writes() {
    let mut cluster = unstarted(&balsa(), 1, "--bcrypt-cost=10");
    let anonymous = start_with_users(&mut cluster).await;
    let ann = Caller::at(&cluster, 0).await.login("ann").await;
    let measure = async || {
        let start = Instant::now();
        ann.run("Put {key: app/k}\nRange {key: app/k}").await;
        start.elapsed()
    };
    let mut alone = Vec::new();
    let mut beside = Vec::new();
    for _ in 0..3 {
        for _ in 0..2000 {
            alone.push(measure().await);
        }
        let login = |caller: Caller| async move { caller.login("root").await };
        let logins = tokio::spawn(join_all(std::iter::repeat_n(anonymous.clone(), 100).map(login)));
        while !logins.is_finished() {
            beside.push(measure().await);
        }
        logins.await.expect("all logins succeed");
    }
    let [alone, beside] = [alone, beside].map(|mut times| {
        times.sort_unstable();
        [50, 99].map(|percent| times[times.len() * percent / 100])
    });
    println!("p50 and p99 of a put and a get: {alone:?}, beside logins {beside:?}");
    assert!(beside[0] <= alone[0].mul_f64(1.5));
    // A thread may wait for one scheduler time slice, but not for a password hash.
    assert!(beside[1] <= alone[1] + Duration::from_millis(5));
}
