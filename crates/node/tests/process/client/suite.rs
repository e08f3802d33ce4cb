//! What every client does alike: embedded, remote with Balsa, and remote with etcd.
//!
//! [`tests`] creates the tests for one of the three. Each test has a new cluster of one member.

use std::time::Duration;

use balsa_client::auth::{Access, AuthChange, AuthError, Permission};
use balsa_client::cluster::{Alarm, AlarmKind, ChangeRejection, NodeId};
use balsa_client::kv::{
    Compare, DeleteRangeRequest, EventKind, KeyRange, KeyValue, KvError, PutRequest, RangeRequest,
    RequestOp, Revision, SortOrder, Swap, TxnRequest, Update, Watch, WatchRequest,
};
use balsa_client::lease::{GrantLeaseRequest, LeaseId};
use balsa_client::{Client, Consistency, Error};
use balsa_testkit::wait::{STEP_TIMEOUT, until};
use futures_util::TryStreamExt as _;
use tokio::time::timeout;

/// No guard with this TTL renews its lease during a test, and no such lease expires.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(3_600);

/// Defines the tests. `$start` is an async function that returns a client, and a value that keeps its
/// cluster running.
macro_rules! tests {
    ($start:path) => {
        suite::tests!(
            $start:
            keys_are_written_read_and_deleted,
            bad_requests_have_typed_errors,
            transactions_take_one_branch,
            compare_and_swap_loses_no_increment,
            pages_show_one_revision,
            a_watch_sees_the_writes_that_follow_it,
            a_list_and_its_watch_leave_no_gap,
            a_watch_reports_revisions_and_progress,
            a_watch_ends_with_its_error,
            leases_own_their_keys,
            a_lease_guard_renews_and_notices_a_revocation,
            locks_exclude_each_other_in_order,
            a_holder_is_told_when_its_key_is_deleted,
            an_election_is_observed,
            users_have_their_permissions,
            members_are_changed,
            a_member_is_maintained
        );
    };
    ($start:path: $($test:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        async fn $test() {
            let (client, _cluster) = $start().await;
            suite::soon(suite::$test(&client)).await.expect("a call failed");
        }
    )*};
}

pub(crate) use tests;

type Outcome = Result<(), Error>;

/// Awaits something that must not take for ever.
pub(crate) async fn soon<T>(future: impl Future<Output = T>) -> T {
    timeout(STEP_TIMEOUT, future).await.expect("timed out")
}

fn pairs(kvs: &[KeyValue]) -> String {
    let pair = |kv: &KeyValue| format!("{}={}", kv.key.escape_ascii(), kv.value.escape_ascii());
    kvs.iter().map(pair).collect::<Vec<_>>().join(" ")
}

async fn next_update(watch: &mut Watch) -> Result<Update, Error> {
    watch.next_update().await.expect("the watch has not ended")
}

async fn until_queued(client: &Client, prefix: &'static str, count: usize) {
    until("the queue", async || {
        client.get_prefix(prefix).await.is_ok_and(|keys| keys.len() == count)
    })
    .await;
}

pub(crate) async fn keys_are_written_read_and_deleted(client: &Client) -> Outcome {
    client.wait_until_ready().await?;
    let first = client.put("a/1", "old").await?.revision;
    let put =
        client.put_with(PutRequest { prev_kv: true, ..PutRequest::new("a/1", "new") }).await?;
    assert_eq!(pairs(put.prev_kv.as_slice()), "a/1=old");
    client.put("a/2", &b"\xff\0"[..]).await?;
    client.put("b", "").await?;

    let found = client.get("a/1").await?.expect("the key exists");
    assert_eq!((found.create_revision, found.mod_revision, found.version), (first, first + 1, 2));
    assert_eq!(client.get("missing").await?, None);
    assert_eq!(pairs(&client.get_prefix("a/").await?), r"a/1=new a/2=\xff\x00");
    assert_eq!(client.get_prefix("").await?.len(), 3);

    let past = RangeRequest { revision: first, ..KeyRange::prefix("a/").into() };
    assert_eq!(pairs(&client.range(past.clone(), Consistency::Serializable).await?.kvs), "a/1=old");
    client.compact_physical(first + 1).await?;
    assert_eq!(client.range(past, Consistency::Linearizable).await, Err(KvError::Compacted.into()));

    assert!(client.delete("b").await?);
    assert!(!client.delete("b").await?);
    let request = DeleteRangeRequest { range: KeyRange::prefix("a/"), prev_kv: true };
    let deleted = client.delete_range(request).await?;
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (2, 2));
    Ok(())
}

pub(crate) async fn bad_requests_have_typed_errors(client: &Client) -> Outcome {
    assert_eq!(client.put("", "v").await, Err(KvError::EmptyKey.into()));
    assert_eq!(client.get("").await, Err(KvError::EmptyKey.into()));
    assert_eq!(client.compact(Revision(99)).await, Err(KvError::FutureRevision.into()));
    assert_eq!(client.grant_lease(Duration::MAX).await, Err(KvError::LeaseTtlTooLarge.into()));

    let request = PutRequest { lease: LeaseId(7), ..PutRequest::new("k", "v") };
    assert_eq!(client.put_with(request).await, Err(KvError::LeaseNotFound.into()));
    let twice = TxnRequest::new().then(RequestOp::put("k", "1")).then(RequestOp::put("k", "2"));
    assert_eq!(
        client.txn(twice, Consistency::Linearizable).await,
        Err(KvError::DuplicateKey.into())
    );

    // The second size is above the limit of gRPC too.
    for bytes in [1_600_000, 16_000_000] {
        assert_eq!(client.put("k", vec![0; bytes]).await, Err(Error::TooLarge), "{bytes}");
    }
    client.put("k", vec![0; 1_400_000]).await.map(drop)
}

pub(crate) async fn transactions_take_one_branch(client: &Client) -> Outcome {
    let claim = |owner: &'static str| {
        let request = TxnRequest::new()
            .when(Compare::is_missing("owner"))
            .then(RequestOp::put("owner", owner))
            .otherwise(TxnRequest::new().then(RequestOp::get("owner")));
        client.txn(request, Consistency::Linearizable)
    };
    let first = claim("a").await?;
    assert!(first.succeeded);
    let second = claim("b").await?;
    assert!(!second.succeeded);
    assert_eq!(pairs(&second.into_kvs()), "owner=a");

    for (condition, holds) in [
        (Compare::exists("owner"), true),
        (Compare::exists("other"), false),
        (Compare::value_is("owner", "a"), true),
        (Compare::value_is("other", ""), false),
        (Compare::mod_revision_is("owner", first.revision), true),
        (Compare::create_revision_is("owner", first.revision - 1), false),
        (Compare::lease_is("owner", LeaseId::NONE), true),
    ] {
        for consistency in [Consistency::Linearizable, Consistency::Serializable] {
            let response =
                client.txn(TxnRequest::new().when(condition.clone()), consistency).await?;
            assert_eq!(
                (response.succeeded, response.responses),
                (holds, Vec::new()),
                "{condition:?}"
            );
        }
    }
    Ok(())
}

pub(crate) async fn compare_and_swap_loses_no_increment(client: &Client) -> Outcome {
    let increment = async || {
        let mut seen: Option<KeyValue> = None;
        loop {
            let old = seen.as_ref().map(|kv| &kv.value[..]);
            let new = [old.map_or(1, |old| old[0] + 1)];
            match client.compare_and_swap("count", old, Some(&new)).await? {
                Swap::Done(_) => return Ok::<_, Error>(()),
                Swap::Mismatch(current) => seen = current,
            }
        }
    };
    futures_util::future::try_join_all((0..10).map(|_| increment())).await?;

    assert!(matches!(client.compare_and_swap("count", Some(&[10]), None).await?, Swap::Done(_)));
    assert_eq!(client.compare_and_swap("count", Some(b""), None).await?, Swap::Mismatch(None));
    Ok(())
}

pub(crate) async fn pages_show_one_revision(client: &Client) -> Outcome {
    let mut revision = Revision::NONE;
    for batch in 0..7 {
        let put = |number| RequestOp::put(format!("k/{batch}{number:02}"), "v");
        let request = (0..100).map(put).fold(TxnRequest::new(), TxnRequest::then);
        revision = client.txn(request, Consistency::Linearizable).await?.revision;
    }
    let all = client.get_prefix("k/").await?;
    assert!(all.len() == 700 && all.is_sorted_by(|one, next| one.key < next.key));

    let request = RangeRequest { limit: 300, ..KeyRange::prefix("k/").into() };
    let mut pages = client.pages(request.clone());
    let first = pages.next().await.expect("a first page")?;
    client.delete("k/699").await?;
    let rest: Vec<_> = pages.try_collect().await?;
    assert!(rest.iter().all(|page| page.revision == revision));
    assert_eq!([&first.kvs[..], &rest[0].kvs, &rest[1].kvs].concat(), all);

    let mut pages = client.pages(request.clone());
    pages.next().await.expect("a first page")?;
    client.compact(client.put("other", "v").await?.revision).await?;
    assert_eq!(pages.next().await, Some(Err(KvError::Compacted.into())));
    assert_eq!(pages.next().await, None);

    let mut backwards = client.pages(RangeRequest { sort_order: SortOrder::Descend, ..request });
    assert_eq!(backwards.next().await, Some(Err(KvError::InvalidSortOption.into())));
    Ok(())
}

pub(crate) async fn a_watch_sees_the_writes_that_follow_it(client: &Client) -> Outcome {
    for round in 0..30 {
        let mut watch = client.watch(KeyRange::single("k"))?;
        let revision = client.put("k", format!("{round}")).await?.revision;
        assert_eq!(watch.next().await.expect("an event")?.kv.mod_revision, revision);
    }

    let request = WatchRequest { no_put: true, prev_kv: true, ..KeyRange::prefix("").into() };
    let mut deletions = client.watch(request)?;
    client.put("k", "last").await?;
    client.delete("k").await?;
    let event = deletions.next().await.expect("an event")?;
    assert_eq!((event.kind, &*pairs(event.prev_kv.as_slice())), (EventKind::Delete, "k=last"));
    Ok(())
}

pub(crate) async fn a_list_and_its_watch_leave_no_gap(client: &Client) -> Outcome {
    const KEYS: usize = 40;
    client.put("k/00", "").await?;
    let write = async {
        for number in 1..KEYS {
            client.put(format!("k/{number:02}"), "").await?;
        }
        Ok(())
    };
    let follow = async {
        let (list, mut watch) = client.list_and_watch(KeyRange::prefix("k/")).await?;
        let mut seen = list.kvs;
        while seen.len() < KEYS {
            seen.push(watch.next().await.expect("an event")?.kv);
        }
        Ok::<_, Error>(seen)
    };
    let ((), seen) = tokio::try_join!(write, follow)?;
    assert_eq!(seen, client.get_prefix("k/").await?);

    let start_revision = seen[2].mod_revision;
    let request = WatchRequest { start_revision, ..KeyRange::prefix("k/").into() };
    let (list, mut watch) = client.list_and_watch(request).await?;
    assert_eq!(list.kvs, seen[..2]);
    assert_eq!(watch.next().await.expect("an event")?.kv, seen[2]);
    Ok(())
}

pub(crate) async fn a_watch_reports_revisions_and_progress(client: &Client) -> Outcome {
    let both = TxnRequest::new().then(RequestOp::put("k/1", "")).then(RequestOp::put("k/2", ""));
    let first = client.txn(both, Consistency::Linearizable).await?.revision;
    client.put("k/3", "").await?;
    let latest = client.put("other", "").await?.revision;

    let request = WatchRequest { start_revision: first, ..KeyRange::prefix("k/").into() };
    let mut watch = client.watch(request)?.require_leader();
    watch.request_progress();
    for expected in [(first, 2), (first + 1, 1), (latest, 0)] {
        let update = next_update(&mut watch).await?;
        assert_eq!((update.revision, update.events.len()), expected);
    }

    // This watch waits for a revision that does not exist yet.
    let request = WatchRequest { progress_notify: true, ..KeyRange::prefix("k/").into() };
    let (_, mut idle) = client.list_and_watch(request).await?;
    let update = next_update(&mut idle).await?;
    assert_eq!((update.revision, update.events), (latest, Vec::new()));
    Ok(())
}

pub(crate) async fn a_watch_ends_with_its_error(client: &Client) -> Outcome {
    let old = client.put("k", "1").await?.revision;
    client.compact(client.put("k", "2").await?.revision).await?;

    for (request, error) in [
        (WatchRequest { start_revision: old, ..KeyRange::single("k").into() }, KvError::Compacted),
        (KeyRange::between("b", "a").into(), KvError::EmptyWatchRange),
    ] {
        let first_event = async {
            let mut watch = client.watch(request)?;
            let first = watch.next().await.expect("an error");
            assert_eq!(watch.next().await, None);
            first
        };
        assert_eq!(first_event.await, Err(error.into()));
    }
    Ok(())
}

pub(crate) async fn leases_own_their_keys(client: &Client) -> Outcome {
    let request = GrantLeaseRequest { lease: LeaseId(7), ttl_seconds: 3_600 };
    let lease = client.grant_lease_with(request).await?.lease;
    assert_eq!(client.grant_lease_with(request).await, Err(KvError::LeaseExists.into()));
    for key in ["c", "a", "b"] {
        client.put_with(PutRequest { lease, ..PutRequest::new(key, "") }).await?;
    }

    assert_eq!(client.leases().await?, [LeaseId(7)]);
    assert_eq!(client.lease_keys(lease).await?.expect("the lease exists"), ["a", "b", "c"]);
    assert!(client.renew_lease(lease).await?.is_some_and(|ttl| ttl > LONG_TTL / 2));
    let time = client.lease_time(lease).await?.expect("the lease exists");
    assert!(time.remaining <= LONG_TTL && time.remaining > LONG_TTL / 2, "{time:?}");

    client.revoke_lease(lease).await?;
    assert_eq!(client.get_prefix("").await?, []);
    assert_eq!(client.renew_lease(lease).await?, None);
    assert_eq!(client.lease_time(lease).await?, None);
    assert_eq!(client.lease_keys(lease).await?, None);
    assert_eq!(client.revoke_lease(lease).await, Err(KvError::LeaseNotFound.into()));
    Ok(())
}

pub(crate) async fn a_lease_guard_renews_and_notices_a_revocation(client: &Client) -> Outcome {
    // A stall of the machine may cost a guard its lease, so try longer TTLs until one survives.
    let mut ttl = Duration::from_secs(2);
    loop {
        let held = client.hold_lease(ttl).await?;
        let unheld = client.grant_lease(ttl).await?.lease;
        until("an expiry", async || client.lease_time(unheld).await == Ok(None)).await;
        if !held.is_lost() {
            assert!(client.lease_time(held.id()).await?.is_some());
            break;
        }
        ttl *= 2;
    }

    let revoked = client.hold_lease(LONG_TTL).await?;
    let kept = client.hold_lease(LONG_TTL).await?;
    client.revoke_lease(revoked.id()).await?;
    revoked.lost().await;
    assert!(revoked.is_lost() && !kept.is_lost());

    revoked.revoke().await?;
    drop(kept);
    until("the revocations", async || client.leases().await == Ok(Vec::new())).await;
    Ok(())
}

pub(crate) async fn locks_exclude_each_other_in_order(client: &Client) -> Outcome {
    let holder = client.lock("job", LONG_TTL).await?;
    let mut waiters = Vec::new();
    for queued in 2..=4 {
        let own = client.clone();
        waiters.push(tokio::spawn(async move { own.lock("job", LONG_TTL).await }));
        until_queued(client, "job/", queued).await;
    }

    waiters.remove(0).abort();
    until_queued(client, "job/", 3).await;
    assert!(!holder.is_lost() && !waiters.iter().any(|waiter| waiter.is_finished()));

    holder.release().await?;
    let second = waiters.remove(0).await.expect("join the task")?;
    assert!(!waiters[0].is_finished());
    drop(second);
    waiters.remove(0).await.expect("join the task")?.release().await?;
    assert_eq!(client.leases().await?, []);
    Ok(())
}

pub(crate) async fn a_holder_is_told_when_its_key_is_deleted(client: &Client) -> Outcome {
    let first = client.lock("job", LONG_TTL).await?;
    first.set_value("a put is no loss").await?;
    client.compact(client.put("other", "").await?.revision).await?;
    assert!(!first.is_lost());

    let own = client.clone();
    let waiter = tokio::spawn(async move { own.lock("job", LONG_TTL).await.map(drop) });
    until_queued(client, "job/", 2).await;
    let queue = client.get_prefix("job/").await?;
    let waiting = queue.into_iter().find(|kv| kv.key != first.key()).expect("a second key");
    client.delete(waiting.key).await?;
    assert_eq!(waiter.await.expect("join the task"), Err(Error::LockLost));

    client.delete(first.key().clone()).await?;
    let second = client.lock("job", LONG_TTL).await?;
    first.lost().await;
    assert!(first.is_lost());
    assert_eq!(first.set_value("too late").await, Err(Error::NotElected));

    first.release().await?;
    assert!(client.get(second.key().clone()).await?.is_some() && !second.is_lost());
    Ok(())
}

pub(crate) async fn an_election_is_observed(client: &Client) -> Outcome {
    let mut observer = client.observe("leader");
    let (leader, seen) =
        tokio::try_join!(client.campaign("leader", "a", LONG_TTL), observer.next())?;
    assert_eq!((&seen.key, &seen.value[..]), (leader.key(), &b"a"[..]));
    assert_eq!(seen.create_revision, leader.create_revision());

    leader.set_value("a2").await?;
    assert_eq!(observer.next().await?.value, "a2");

    let (_successor, ()) =
        tokio::try_join!(client.campaign("leader", "b", LONG_TTL), leader.release())?;
    assert_eq!(observer.next().await?.value, "b");
    Ok(())
}

pub(crate) async fn users_have_their_permissions(client: &Client) -> Outcome {
    let auth = client.auth();
    let jobs = Permission { access: Access::ReadWrite, range: KeyRange::prefix("jobs/") };
    auth.add_user("root", Some("secret")).await?;
    assert_eq!(auth.enable().await.map_err(|error| error.auth()), Err(Some(AuthError::NoRootRole)));
    auth.grant_role("root", "root").await?;
    auth.add_user("worker", Some("first")).await?;
    auth.add_user("certified", None).await?;
    auth.add_role("jobs").await?;
    auth.grant_permission("jobs", jobs.access, jobs.range.clone()).await?;
    auth.grant_role("worker", "jobs").await?;
    assert!(!auth.is_enabled().await?);
    auth.enable().await?;

    let root = auth.login("root", "secret").await?;
    assert!(root.auth().is_enabled().await?);
    assert_eq!(root.auth().users().await?, ["certified", "root", "worker"]);
    assert_eq!(root.auth().roles().await?, ["jobs"]);
    assert_eq!(root.auth().roles_of("worker").await?, ["jobs"]);
    assert_eq!(root.auth().permissions_of("jobs").await?, [jobs]);
    root.auth().change_password("worker", "second").await?;
    let rejected = auth.login("worker", "first").await.map(drop);
    assert_eq!(rejected, Err(AuthError::LoginFailed.into()));

    let worker = auth.login("worker", "second").await?;
    let denied = Err(AuthError::PermissionDenied.into());
    let mut watch = worker.watch(KeyRange::prefix("jobs/"))?;
    worker.read_barrier().await?;
    worker.put("jobs/1", "").await?;
    assert_eq!(watch.next().await.expect("an event")?.kv.key, "jobs/1");
    worker.lock("jobs/lock", LONG_TTL).await?.release().await?;
    assert_eq!(worker.get("secret").await.map(drop), denied);
    let secrets =
        async { worker.watch(KeyRange::single("secret"))?.next().await.expect("an error") };
    assert_eq!(secrets.await.map(drop), denied);

    root.auth()
        .change(AuthChange::RevokeRole { user: "worker".into(), role: "jobs".into() })
        .await?;
    assert_eq!(worker.get("jobs/1").await.map(drop), denied);
    Ok(())
}

pub(crate) async fn members_are_changed(client: &Client) -> Outcome {
    let cluster = client.cluster();
    let only = cluster.members(Consistency::Linearizable).await?.pop().expect("a member");
    cluster.transfer_leadership(only.id).await?;

    let [url, moved] = [(); 2].map(|()| format!("http://{}", balsa_testkit::ports::address()));
    let (added, all) = cluster.member_add_as_learner([&url]).await?;
    assert_eq!((added.is_learner, &added.peer_urls[..], all.len()), (true, &[url][..], 2));
    let all = cluster.member_update(added.id, [&moved]).await?;
    assert!(all.iter().any(|member| member.id == added.id && member.peer_urls == [&*moved]));

    let not_ready = Err(Error::Members(ChangeRejection::LearnerNotReady));
    assert_eq!(cluster.member_promote(added.id).await, not_ready);
    assert_eq!(cluster.transfer_leadership(added.id).await, Err(Error::BadTransferee));
    assert_eq!(cluster.member_remove(added.id).await?, [only]);
    let unknown = Err(Error::Members(ChangeRejection::MemberNotFound));
    assert_eq!(cluster.member_remove(NodeId(7)).await, unknown);
    Ok(())
}

pub(crate) async fn a_member_is_maintained(client: &Client) -> Outcome {
    let maintenance = client.maintenance();
    let revision = client.put("needle", "in a haystack").await?.revision;
    let status = maintenance.member_status().await?;
    assert_eq!((status.leader, status.revision), (Some(status.member), revision));

    let alarm = Alarm { kind: AlarmKind::NO_SPACE, member: status.member };
    maintenance.raise_alarm(alarm).await?;
    assert_eq!(maintenance.alarms(Consistency::Linearizable).await?, [alarm]);
    assert_eq!(client.put("k", "v").await, Err(KvError::NoSpace.into()));
    assert!(maintenance.clear_alarm(alarm).await?);
    assert!(!maintenance.clear_alarm(alarm).await?);

    // All three stores have the same hash for the same writes.
    maintenance.defragment().await?;
    assert_eq!(maintenance.hash_kv(Revision::NONE).await?.hash, 2_866_009_245);

    let mut backup = maintenance.backup().await?;
    let mut file = Vec::new();
    while let Some(chunk) = backup.next().await? {
        file.extend_from_slice(&chunk);
    }
    let (database, hash) = file.split_at(file.len() - 32);
    assert_eq!(aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, database).as_ref(), hash);
    assert!(database.windows(6).any(|bytes| bytes == b"needle"));
    Ok(())
}
