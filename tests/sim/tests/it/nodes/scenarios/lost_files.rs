//! Another program deletes, replaces or overwrites files of running members.

use std::time::Duration;

use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{SimFiles, Tampering};
use balsa_sim::nodes::clients;
use tokio::time::sleep;

use super::safeguards::catches;
use super::{A_WHILE, Scene, joining, listed, scenario};

const IDENTITY: &str = "member/log/identity";

#[test]
fn no_write_is_acknowledged_into_a_deleted_or_replaced_segment() {
    let lose_segments = async |scene: &Scene<'_>, is_deleted: bool| {
        let all = Vec::from_iter(1..=scene.world.machines.len() as u64);
        scene.start_cluster().await;
        let older: Vec<_> = all.iter().map(|number| scene.copy_newest_segment(*number)).collect();
        scene.put(1).await;
        for (number, (name, contents)) in all.iter().zip(older) {
            let tampering =
                if is_deleted { Tampering::Delete } else { Tampering::Replace(contents) };
            scene.disk(*number).tamper(&name, tampering).unwrap();
        }

        // The power fails before the periodic check could notice anything.
        scene.put(1).await;
        sleep(Duration::from_millis(100)).await;
        scene.crash(&all);
        scene.start(&all);
        scene.get(1).await;
    };

    for voters in [1, 3] {
        catches("ignores-lost-files", "no segments", listed(voters), async |scene| {
            lose_segments(scene, true).await;
        });
        scenario(listed(voters), async |scene| lose_segments(scene, false).await);
    }
}

#[test]
fn a_member_that_stops_restores_its_log_first() {
    scenario(listed(1), async |scene| {
        scene.start_cluster().await;
        scene.put(1).await;
        let process = scene.machine(1).process().unwrap();
        scene.disk(1).tamper(&scene.segments(1)[0], Tampering::Delete).unwrap();
        process.stopping.cancel();
        process.ended.cancelled().await;
        scene.get(1).await;
    });
}

#[test]
fn idle_members_restore_all_files_of_their_logs_and_otherwise_write_nothing() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        let node = scene.ready(1).await;
        while scene.segments(1).len() < 3 {
            node.client.put("large", vec![1; 300_000]).await.expect("put");
        }
        scene.put(1).await;
        sleep(A_WHILE * 3).await;

        let operations = || [1, 2, 3].map(|number| scene.disk(number).counters().operations);
        let before = operations();
        sleep(A_WHILE * 3).await;
        assert_eq!(operations(), before);

        let files = || [1, 2, 3].map(|number| scene.disk(number).list("member/log").unwrap());
        let before = files();
        for number in [1, 2, 3] {
            for name in scene.segments(number).into_iter().chain(["member/log/progress".into()]) {
                scene.disk(number).tamper(&name, Tampering::Delete).unwrap();
            }
        }
        sleep(Duration::from_secs(3)).await;
        assert_eq!(files(), before);

        scene.crash(&[1, 2, 3]);
        scene.start(&[1, 2, 3]);
        scene.get(1).await;
    });
}

#[test]
fn members_whose_segment_was_overwritten_acknowledge_nothing_and_keep_their_data() {
    for voters in [1, 3] {
        scenario(listed(voters), async |scene| {
            let all = Vec::from_iter(1..=voters);
            scene.start_cluster().await;
            let older: Vec<_> =
                all.iter().map(|number| scene.copy_newest_segment(*number)).collect();
            scene.put(1).await;
            sleep(Duration::from_millis(100)).await;
            for (number, (name, contents)) in all.iter().zip(older) {
                scene.machine(*number).tamper(&name, Tampering::Overwrite(contents));
            }

            scene.assert_refuses_puts(1).await;
            sleep(A_WHILE).await;
            assert!(all.iter().all(|number| scene.machine(*number).knows_of_damage()));
            scene.ready(1).await.backup().await.expect("take a backup");
        });
    }
}

#[test]
fn a_sole_member_acknowledges_nothing_while_its_directory_is_away() {
    scenario(listed(1), async |scene| {
        scene.start_cluster().await;
        scene.put(1).await;
        let disk = scene.disk(1);
        let identity = disk.contents(IDENTITY).unwrap();
        disk.rename("member/log", "member/moved").unwrap();
        // Not even a copy of the directory may be written to.
        disk.create_dir("member/log").unwrap();
        scene.machine(1).tamper(IDENTITY, Tampering::Replace(identity));
        scene.assert_refuses_puts(1).await;
        assert_eq!(disk.list("member/log").unwrap(), ["identity"]);

        disk.remove_all("member/log").unwrap();
        disk.rename("member/moved", "member/log").unwrap();
        scene.wait_until_intact(&[1]).await;
        scene.put(1).await;
        scene.crash(&[1]);
        scene.start(&[1]);
        scene.get(1).await;
    });
}

#[test]
fn an_identical_copy_of_the_identity_is_no_damage() {
    scenario(listed(3), async |scene| {
        scene.start_cluster().await;
        for disk in [1, 2, 3].map(|number| scene.disk(number)) {
            disk.tamper(IDENTITY, Tampering::Replace(disk.contents(IDENTITY).unwrap())).unwrap();
        }
        scene.assert_serves(&*scene.ready(1).await, A_WHILE).await;
    });
}

#[test]
fn the_loss_of_any_one_file_is_repaired_within_seconds() {
    scenario(joining(3, 3), async |scene| {
        scene.start_with_purged_logs().await;
        let machine = scene.machine(1);
        let mut position = 0;
        while let Some(name) = files_below(&scene.disk(1), "member").get(position) {
            machine.tamper(name, Tampering::Delete);
            sleep(A_WHILE * 3).await;
            assert!(machine.is_intact() && scene.are_voters(3), "{name}: {}", machine.describe());

            // Without another member, the cluster depends on what this one finds at its start.
            scene.put(1).await;
            scene.crash(&[1, 2]);
            scene.start(&[1]);
            scene.get(1).await;
            assert!(machine.is_intact(), "{name}");
            scene.start(&[2]);
            scene.wait_for_voters(3).await;
            machine.allow_repair();
            position += 1;
        }
        assert!(position >= 7, "only {position} files");
    });
}

fn files_below(disk: &SimFiles, path: &str) -> Vec<String> {
    let Ok(names) = disk.list(path) else { return vec![path.to_owned()] };
    let names = names.iter().filter(|name| !name.starts_with("repaired"));
    names.flat_map(|name| files_below(disk, &format!("{path}/{name}"))).collect()
}

impl Scene<'_> {
    pub(super) fn disk(&self, number: u64) -> SimFiles {
        self.machine(number).disk.borrow().clone()
    }

    /// The paths of a member's segments, from the oldest to the newest.
    pub(super) fn segments(&self, number: u64) -> Vec<String> {
        let names = self.disk(number).list("member/log").unwrap().into_iter();
        names
            .filter(|name| name.ends_with(".seg"))
            .map(|name| format!("member/log/{name}"))
            .collect()
    }

    fn copy_newest_segment(&self, number: u64) -> (String, Vec<u8>) {
        let name = self.segments(number).pop().expect("a log has a segment");
        let contents = self.disk(number).contents(&name).unwrap();
        (name, contents)
    }

    async fn assert_refuses_puts(&self, number: u64) {
        let put = clients::put(self.world, &*self.ready(number).await, clients::key(1)).await;
        assert!(put.is_err(), "a put is acknowledged");
    }
}
