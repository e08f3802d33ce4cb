//! No start goes back in silence: voters whose copies have run apart, and a lost end of the log.

use balsa_raft_storage::testing::Tampering;

use super::safeguards::catches;
use super::*;
use balsa_raft_storage::files::Files;

#[test]
fn a_voter_does_not_follow_voters_that_were_rolled_back_and_have_used_its_term_again() {
    // With many writes, the leader has only a snapshot to offer.
    for writes in [0, 20, 400] {
        catches("ignores-term-leaders", property::SAME_HISTORY, listed(3), async |scene| {
            let returning = run_apart(scene, writes).await;
            scene.start(&[3]);
            returning.standing.set(Standing::Damaged);
            let has_reacted =
                || returning.complaint().is_some() || returning.ready_node().is_some();
            scene.until("an error", has_reacted).await;
            if returning.ready_node().is_some() {
                let what = "it serves beside voters that lack its writes".to_owned();
                return scene.world.fail(returning.id, property::SAME_HISTORY, what);
            }

            scene.assert_reports(3, &["has forked"]).await;
            scene.start(&[3]);
            scene.assert_reports(3, &["has forked", "force a new cluster from this member"]).await;
            scene.put(1).await;
        });
    }
}

#[test]
fn voters_that_have_run_apart_do_not_elect_each_other() {
    scenario(listed(3), async |scene| {
        run_apart(scene, 0).await;
        scene.crash(&[1, 2]);
        scene.start(&[2, 3]);
        sleep(2 * A_WHILE).await;
        for number in [2, 3] {
            assert_eq!(scene.machine(number).node().expect("it runs").leader(), None);
        }

        scene.machine(3).standing.set(Standing::Damaged);
        scene.start(&[1]);
        scene.assert_reports(3, &["has forked"]).await;
        scene.put(2).await;
    });
}

#[test]
fn the_only_member_does_not_start_without_the_end_of_its_log() {
    catches("forgets-lost-tail", property::MONOTONIC_REVISIONS, listed(1), async |scene| {
        let machine = scene.machine(1);
        scene.start(&[1]);
        scene.put(1).await;
        let disk = machine.disk.borrow().clone();
        let names = disk.list("member/log").expect("list the log");
        let path = |name: &String| format!("member/log/{name}");
        let read = |path: String| (disk.contents(&path).expect("read a file"), path);
        let old: Vec<_> =
            names.iter().filter(|name| *name != "identity").map(path).map(read).collect();

        // The whole log is rolled back, so only the watermark knows better.
        scene.put(1).await;
        sleep(A_WHILE).await;
        scene.crash(&[1]);
        for (contents, path) in old {
            machine.tamper(&path, Tampering::Replace(contents));
        }
        scene.assert_reports(1, &["ends earlier than it once did", "force_new_cluster"]).await;

        scene.force(1).await;
        scene.put(1).await;
    });
}

/// Lets all three voters acknowledge a write. Then rolls the first two back, and lets them make
/// other writes in the same term. Returns the third machine, which is off.
async fn run_apart<'a>(scene: &'a Scene<'_>, writes: usize) -> &'a Machine {
    let world = scene.world;
    let term = |number| scene.machine(number).node().expect("it runs").status().hard_state.term;
    scene.start_cluster().await;
    scene.put(1).await;
    let origin = world.acknowledged_now();
    scene.crash(&[1, 2, 3]);
    let copies = [1, 2].map(|number| scene.machine(number).copy_disk());

    scene.start_cluster().await;
    scene.put(3).await;
    sleep(Duration::from_secs(1)).await;
    let lost_term = term(3);
    scene.crash(&[1, 2, 3]);

    let history = world.announce_history(origin);
    for (number, copy) in (1..).zip(copies) {
        scene.machine(number).replace_disk(world, copy, Some(history));
    }
    // It connects to the others, so the checks must hold its state against theirs.
    scene.machine(3).history.set(Some(history));
    scene.start(&[1, 2]);
    for _ in 0..=writes {
        scene.put(1).await;
    }
    assert_eq!(term(1), lost_term, "a split vote has led to another term");
    scene.machine(3)
}
