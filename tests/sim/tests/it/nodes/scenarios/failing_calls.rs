//! One call to the disk fails at each step of each kind of repair.

use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::Tampering;
use balsa_sim::nodes::machine::Settings;
use balsa_sim::nodes::property;
use balsa_sim::nodes::repairs::check_repair_ends;
use balsa_sim::nodes::state::StateDamage;
use tokio::time::sleep;

use super::safeguards::catches;
use super::{A_WHILE, Scene, joining, listed, play};

/// What a sweep damages, on the first machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    DeletedSegment,
    DeletedSnapshot,
    /// A deleted snapshot, whose verification also finds a damaged entry.
    RottenEntry,
    RottenState,
    /// Damage to the state that is gone when it is verified.
    PassingDamage,
    DeletedRecord,
}

#[test]
fn the_restoration_of_a_segment_survives_any_failing_call() {
    sweep(Harm::DeletedSegment, listed(1), 1);
}

#[test]
fn the_renewal_of_a_snapshot_survives_any_failing_call() {
    catches("gives-up-verification", property::REPAIRS_END, listed(3), async |scene| {
        scene.start_with_purged_logs().await;
        for call in (1..).step_by(5) {
            if !scene.repair_with_failing_call(Harm::DeletedSnapshot, call).await {
                return assert!(call > 50, "a repair took only {call} calls");
            }
        }
    });
}

#[test]
fn repairs_in_place_survive_a_failing_call() {
    sweep_repairs_in_place(23);
}

#[test]
#[ignore = "tries every call; run by `make test-long`"]
fn repairs_in_place_survive_a_failing_call_long() {
    sweep_repairs_in_place(1);
}

#[test]
fn a_replacement_survives_a_failing_call() {
    sweep(Harm::DeletedRecord, joining(3, 3), 143);
}

#[test]
#[ignore = "tries every call; run by `make test-long`"]
fn a_replacement_survives_a_failing_call_long() {
    sweep(Harm::DeletedRecord, joining(3, 3), 1);
}

fn sweep_repairs_in_place(step: u64) {
    sweep(Harm::PassingDamage, listed(1), step);
    sweep(Harm::RottenEntry, listed(1), step);
    sweep(Harm::DeletedSnapshot, listed(1), step);
    for harm in [Harm::DeletedSegment, Harm::RottenEntry, Harm::RottenState] {
        sweep(harm, joining(3, 3), step);
    }
}

/// Repeats a repair, and each time fails a call that comes `step` calls later.
fn sweep(harm: Harm, machines: Vec<Settings>, step: u64) {
    let call = std::cell::Cell::new(1);
    let is_done = std::cell::Cell::new(false);
    // A sole member that has asked for the operator ends its run, and the sweep goes on in a new one.
    while !is_done.get() {
        let report = play(machines.clone(), async |scene| {
            scene.start_with_purged_logs().await;
            while !is_done.get() && scene.machine(1).complaint().is_none() {
                is_done.set(!scene.repair_with_failing_call(harm, call.get()).await);
                call.set(call.get() + step);
            }
        });
        assert_eq!(report.failure, None, "{harm:?}, call {}", call.get());
    }
    println!("{harm:?} on {} machines: {} calls", machines.len(), call.get());
    assert!(call.get() > 30, "{harm:?}: a repair took only {} calls", call.get());
}

impl Scene<'_> {
    /// Damages the first machine, and fails the call with this number among those that follow.
    /// Returns whether the repair has lasted until that call.
    async fn repair_with_failing_call(&self, harm: Harm, call: u64) -> bool {
        let machine = self.machine(1);
        // A restart makes the timers of all rounds the same.
        machine.allow_repair();
        self.start(&[1]);
        self.put(1).await;
        self.wait_until_intact(&[1]).await;
        sleep(A_WHILE / 10).await;

        let segment = self.segments(1).remove(0);
        let exits = self.count("exits after a failing call");
        self.harm(harm);
        let failing = self.disk(1).counters().calls + call;
        machine.fail_call_at(failing);
        let process = machine.process().expect("the node is running");
        let is_noticed = || match harm {
            Harm::DeletedSegment => self.disk(1).contents(&segment).is_ok(),
            _ => machine.knows_of_damage() || process.ended.is_cancelled(),
        };
        self.until("a finding", is_noticed).await;
        if harm == Harm::PassingDamage {
            process.state.set_damage(None);
        }
        check_repair_ends(self.world, machine).await;
        let is_recorded = || self.disk(1).contents("member/damaged").is_err();
        self.until("the record of the repair", || is_recorded() || machine.complaint().is_some())
            .await;
        let has_failed = self.disk(1).counters().calls >= failing;

        if let Some(complaint) = machine.complaint() {
            // A failed write to the log has ended the node before it had replaced the damaged data.
            let is_sole = self.world.machines.len() == 1;
            let needs_memory = matches!(harm, Harm::RottenEntry | Harm::DeletedSnapshot);
            let has_exited = self.count("exits after a failing call") > exits;
            assert!(is_sole && needs_memory && has_exited, "{harm:?}: {}", complaint.message);
            return true;
        }
        sleep(A_WHILE / 10).await;
        self.wait_for_voters(self.world.machines.len()).await;
        self.crash(&[1]);
        self.start(&[1]);
        self.get(1).await;
        has_failed
    }

    fn harm(&self, harm: Harm) {
        let machine = self.machine(1);
        let disk = self.disk(1);
        match harm {
            Harm::DeletedSegment => {
                self.segments(1).iter().for_each(|name| machine.tamper(name, Tampering::Delete));
            }
            Harm::DeletedSnapshot => {
                for name in disk.list("member/snapshots").unwrap() {
                    let file = format!("member/snapshots/{name}/state");
                    if disk.contents(&file).is_ok() {
                        machine.tamper(&file, Tampering::Delete);
                    }
                }
            }
            Harm::RottenEntry => {
                // This byte is in one of the first frames, and not in its header.
                machine.rot(&self.segments(1)[0], 1024 + 41);
                self.harm(Harm::DeletedSnapshot);
            }
            Harm::RottenState | Harm::PassingDamage => machine.damage_state(StateDamage::Scrubs),
            Harm::DeletedRecord => machine.tamper("member/record", Tampering::Delete),
        }
    }
}
