//! Scripts for the safeguards of joining, permissions and leases. With the feature `planted-bugs`,
//! each script runs a second time with the bug that removes its safeguard, and must then fail.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use balsa_kv_service::{Client, Consistency, Error};
use balsa_kv_statemachine::auth::{AuthChange, Caller};
use balsa_kv_statemachine::{
    GrantLeaseRequest, Lease, LeaseTimeEvent, LeaseTimeRequest, Operation, codec,
};
use balsa_raft_core::Term;
use balsa_raft_driver::Worker;
use tokio::time::{sleep, timeout};

use super::{A_WHILE, LIMIT, Scene, joining, listed, scenario};
use balsa_sim::nodes::clients::{self, PASSWORD, PRIVATE_KEY};
use balsa_sim::nodes::machine::Settings;
use balsa_sim::nodes::process::Node;
use balsa_sim::nodes::{faults, property};

const SECOND: Duration = Duration::from_secs(1);
/// The shortest TTL that a node grants.
const TTL: Duration = Duration::from_secs(2);
const USER: &str = "ann";

#[test]
fn a_wiped_bootstrap_member_waits_for_the_others() {
    catches("bootstraps-when-alone", property::ACKNOWLEDGED_WRITES, joining(3, 3), async |scene| {
        scene.start_cluster().await;
        scene.put(1).await;
        scene.crash(&[2, 3]);
        scene.machine(1).wipe(scene.world);
        scene.start(&[1]);
        sleep(A_WHILE).await;

        scene.start(&[2, 3]);
        scene.wait_for_voters(3).await;
        scene.get(1).await;
    });
}

/// Under its old id, the others would reject its new directory.
#[test]
fn a_wiped_member_returns_under_a_new_id() {
    catches("wiped-keeps-id", property::NO_FALSE_ALARMS, joining(3, 3), async |scene| {
        scene.start_cluster().await;
        let former = scene.ready(3).await.member;
        scene.machine(3).wipe(scene.world);
        scene.start(&[3]);
        scene.wait_for_voters(3).await;
        assert_ne!(scene.ready(3).await.member, former);
    });
}

#[test]
fn a_member_that_lags_cannot_write_with_a_revoked_role() {
    catches("checks-only-before-proposing", "the write is accepted", listed(3), async |scene| {
        let (leader, user) = scene.log_in_at_lagging_member().await;
        leader.client.auth().change(revoke_role()).await.expect("revoke the role");
        assert_denied(user.put(PRIVATE_KEY, "").await.map(drop));
    });
}

#[test]
fn a_member_that_lags_cannot_write_in_a_nested_transaction_with_a_revoked_role() {
    catches("checks-only-outer-txn", "the write is accepted", listed(3), async |scene| {
        let (leader, user) = scene.log_in_at_lagging_member().await;
        leader.client.auth().change(revoke_role()).await.expect("revoke the role");
        assert_denied(user.txn(clients::nested_put(), Consistency::Linearizable).await.map(drop));
    });
}

#[test]
fn a_member_that_lags_cannot_write_with_a_login_that_has_outlived_its_password() {
    catches("accepts-old-auth-revision", "the write is accepted", listed(3), async |scene| {
        let (leader, user) = scene.log_in_at_lagging_member().await;
        leader.client.auth().change_password(USER, "new").await.expect("change the password");
        assert_denied(user.put(PRIVATE_KEY, "").await.map(drop));
    });
}

#[test]
fn an_isolated_leader_confirms_no_renewal() {
    catches("renews-unconfirmed", "the lease is renewed", listed(3), async |scene| {
        let (leader, _, lease) = scene.start_with_lease().await;
        faults::isolate(scene.world, scene.world.machine(leader.machine));
        let renewed = leader.client.renew_lease(lease.id).await;
        assert_eq!(renewed, Err(Error::TimedOut), "the lease is renewed");
    });
}

#[test]
fn a_lease_is_not_renewed_while_its_expiry_is_being_synced() {
    catches("renews-expired-lease", "the lease is renewed", listed(3), async |scene| {
        let (leader, _, lease) = scene.start_with_lease().await;
        let before = leader.status().last;
        for number in [1, 2, 3] {
            scene.delay(number, Worker::Log, SECOND);
        }
        scene.until("the proposal of the expiry", || leader.status().last > before).await;
        assert_eq!(leader.client.renew_lease(lease.id).await, Ok(None), "the lease is renewed");
    });
}

#[test]
fn a_lease_is_not_renewed_while_its_revocation_waits_to_be_applied() {
    catches("ignores-unapplied-entries", "the lease is renewed", listed(3), async |scene| {
        let (leader, follower, lease) = scene.start_with_lease().await;
        scene.delay(leader.machine.0, Worker::Apply, SECOND);
        follower.client.revoke_lease(lease.id).await.expect("revoke the lease");
        assert_eq!(follower.client.renew_lease(lease.id).await, Ok(None), "the lease is renewed");
    });
}

#[test]
fn a_lease_is_renewed_while_the_leader_applies_nothing() {
    catches("renewal-waits-for-apply", "the renewal is late", listed(3), async |scene| {
        let (leader, follower, lease) = scene.start_with_lease().await;
        scene.delay(leader.machine.0, Worker::Apply, 3 * TTL);
        follower.client.put("unapplied", "").await.expect("put");

        for _ in 0..8 {
            let renewed = timeout(SECOND, follower.client.renew_lease(lease.id)).await;
            assert_eq!(renewed, Ok(Ok(Some(TTL))), "the renewal is late");
            sleep(SECOND).await;
        }
    });
}

#[test]
fn an_expiry_from_an_earlier_term_has_no_effect() {
    catches("obeys-expiry-of-earlier-term", "the lease is gone", listed(3), async |scene| {
        let (leader, _, lease) = scene.start_with_lease().await;
        let Term(term) = leader.status().hard_state.term;
        assert_expiry_is_ignored(&leader, Term(term - 1), &lease).await;
    });
}

#[test]
fn an_expiry_of_an_earlier_lease_with_the_same_id_has_no_effect() {
    catches("obeys-expiry-of-earlier-grant", "the lease is gone", listed(3), async |scene| {
        let (leader, _, earlier) = scene.start_with_lease().await;
        leader.client.revoke_lease(earlier.id).await.expect("revoke the lease");
        let grant = GrantLeaseRequest { lease: earlier.id, ttl_seconds: earlier.ttl_seconds };
        leader.client.grant_lease_with(grant).await.expect("grant the lease again");
        assert_expiry_is_ignored(&leader, leader.status().hard_state.term, &earlier).await;
    });
}

/// A short lease would begin again with each leader.
#[test]
fn a_long_lease_lasts_from_its_renewal_and_ends_although_leaders_change() {
    scenario(listed(3), async |scene| {
        let ttl = LIMIT + SECOND;
        scene.start_cluster().await;
        let node = scene.ready(1).await;
        let lease = node.client.grant_lease(ttl).await.expect("grant a lease").lease;
        sleep(3 * A_WHILE).await;
        let renewed = scene.world.now();
        assert_eq!(node.client.renew_lease(lease).await, Ok(Some(ttl)));

        loop {
            let leader = scene.leader();
            scene.crash(&[leader]);
            scene.start(&[leader]);
            let node = scene.ready(leader).await;
            let has_expired = || node.reader.view().lease_count() == 0;
            if scene.world.wait_for(25 * SECOND, has_expired).await {
                break;
            }
            assert!(scene.world.now() < renewed + 2 * ttl, "the lease expires late");
        }
        assert!(scene.world.now() >= renewed + ttl, "the lease has expired early");
    });
}

#[test]
fn no_member_is_ready_before_root_exists_whenever_all_lose_power() {
    let with_password = |settings| Settings { has_root_password: true, ..settings };
    let machines: Vec<_> = listed(3).into_iter().map(with_password).collect();
    for delay_ms in (0..60).step_by(10) {
        catches("serves-before-root", property::PERMISSIONS, machines.clone(), async |scene| {
            for machine in &scene.world.machines {
                machine.sync_ms.store(20, Ordering::Relaxed);
            }
            scene.start(&[1, 2, 3]);
            let has_caught_up =
                |node: Rc<Node>| node.client.cluster().replica().check_ready().is_ok();
            scene.until("a leader", || scene.machine(1).node().is_some_and(has_caught_up)).await;
            sleep(Duration::from_millis(delay_ms)).await;
            scene.crash(&[1, 2, 3]);

            let node = scene.ready(scene.start_cluster().await).await;
            node.client.auth().login("root", "secret").await.expect("log in");
            assert_eq!(node.reader.auth_status().revision, 2, "one change has created root");
        });
    }
}

#[test]
fn with_authentication_only_a_node_with_the_root_password_joins() {
    let with_password = |settings| Settings { has_root_password: true, ..settings };
    let mut machines: Vec<_> = joining(3, 4).into_iter().map(with_password).collect();
    machines[3].has_root_password = false;

    catches("admits-strangers", "a stranger has joined", machines, async |scene| {
        scene.start(&[1, 2, 3, 4]);
        sleep(A_WHILE).await;
        if scene.machine(4).ready_node().is_some() {
            let stranger = scene.machine(4).id;
            scene.world.fail(stranger, property::PERMISSIONS, "a stranger has joined".to_owned());
        }

        scene.crash(&[4]);
        scene.settings(4).has_root_password = true;
        scene.start(&[4]);
        scene.wait_for_voters(4).await;
    });
}

/// Checks that a script passes, and that it fails with the `expected` text once `bug` is planted.
#[cfg_attr(not(feature = "planted-bugs"), expect(unused_variables, reason = "no bug to plant"))]
pub(super) fn catches(
    bug: &'static str,
    expected: &str,
    machines: Vec<Settings>,
    script: impl AsyncFn(&Scene<'_>),
) {
    #[cfg(feature = "planted-bugs")]
    {
        assert!(balsa_sim::mutation::IN_WHOLE_NODES.contains(&bug), "{bug} is not listed");
        let _planted = balsa_raft_core::plant(bug);
        let failure = super::play(machines.clone(), &script).failure;
        let failure = failure.unwrap_or_else(|| panic!("{bug} is not caught"));
        assert!(failure.to_string().contains(expected), "{bug} causes another failure: {failure}");
    }
    scenario(machines, script);
}

impl Scene<'_> {
    /// Makes each run of one worker take this long, until the process ends.
    pub(super) fn delay(&self, number: u64, slow: Worker, delay: Duration) {
        let process = self.machine(number).process().expect("the node is running");
        let delay = move |worker| if worker == slow { delay } else { Duration::ZERO };
        process.simulated.delay_workers(delay);
    }

    /// Starts the cluster. Returns its leader, a follower, and a new lease.
    async fn start_with_lease(&self) -> (Rc<Node>, Rc<Node>, Lease) {
        let number = self.start_cluster().await;
        let leader = self.ready(number).await;
        // The members record their attributes first.
        sleep(SECOND).await;
        let id = leader.client.grant_lease(TTL).await.expect("grant a lease").lease;
        let lease = leader.reader.view().lease(id).expect("the state is in memory");
        (leader, self.ready(number % 3 + 1).await, lease.expect("the lease exists"))
    }

    /// Starts the cluster. Returns its leader, and a user's client at a follower that applies late,
    /// so that only the state machine can notice a change of the user.
    async fn log_in_at_lagging_member(&self) -> (Rc<Node>, Client) {
        let number = self.start_cluster().await;
        let leader = self.ready(number).await;
        let follower = self.ready(number % 3 + 1).await;
        clients::enable_auth(&follower).await.expect("enable authentication");

        let auth = follower.client.auth();
        auth.add_user(USER, Some(PASSWORD)).await.expect("add a user");
        auth.grant_role(USER, PRIVATE_KEY).await.expect("grant a role");
        let user = auth.login(USER, PASSWORD).await.expect("log in");
        user.put(PRIVATE_KEY, "").await.expect("put as the user");
        self.delay(follower.machine.0, Worker::Apply, SECOND);
        (leader, user)
    }
}

fn revoke_role() -> AuthChange {
    AuthChange::RevokeRole { user: USER.to_owned(), role: PRIVATE_KEY.to_owned() }
}

fn assert_denied(result: Result<(), Error>) {
    let error = result.expect_err("the write is accepted");
    assert!(error.auth().is_some(), "{error}");
}

/// Commits an expiry that was decided in `term`. A leader's thread that stalls between that decision
/// and its proposal would do this, but no simulated task is interrupted there.
async fn assert_expiry_is_ignored(leader: &Node, term: Term, lease: &Lease) {
    let event = LeaseTimeEvent::Expired { lease: lease.id, renewed_at: lease.renewed_at };
    let expiry = Operation::LeaseTime(LeaseTimeRequest { term, event });
    let payloads = vec![codec::encode_as(&Caller::Node, &expiry)];
    let replica = leader.client.cluster().replica();
    replica.workers.commit(codec::FORMAT, payloads, SECOND).await.expect("commit the expiry");

    leader.client.read_barrier().await.expect("apply the expiry");
    assert_eq!(leader.client.leases().await, Ok(vec![lease.id]), "the lease is gone");
}
