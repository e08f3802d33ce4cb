//! Another program deletes any one file of some members, or puts an older version of it back, while
//! they run or are stopped.
//!
//! The members are restarted afterwards, because only a restart shows what is on their disks. Each
//! must then serve all acknowledged writes, or refuse and say what is missing. In that case the
//! operator puts the file back, which must be enough.
//!
//! The machines do not lose power meanwhile. A power loss may undo the last updates of `progress`,
//! and no member could then know of a rollback that ends after its watermark.

use std::collections::BTreeMap;
use std::time::Duration;

use balsa_raft_core::NodeId;
use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{Outage, Tampering};

use super::copies::file_names;
use super::machine::{Machine, Standing};
use super::operator::Operator;
use super::property;
use super::repairs::check_repair_ends;
use super::world::World;

const PROGRESS: &str = "member/log/progress";

/// A member that has neither started nor reported an error after this long is waiting for a
/// replacement, which the others cannot grant.
const START_TIMEOUT: Duration = Duration::from_secs(8);

/// The contents of some files, by their paths.
type Contents = BTreeMap<String, Vec<u8>>;

/// A file that a machine has lost.
struct Loss<'a> {
    machine: &'a Machine,
    member: Option<NodeId>,
    file: String,
    /// What the operator can put back.
    original: Contents,
}

/// Takes one file from the target, and in some runs the same file from other voters.
pub(super) async fn lose_file(operator: &Operator<'_>, target: &Machine) {
    let Operator { world, cluster, .. } = *operator;
    operator.recover().await;
    let is_everywhere = world.percent(40);
    let is_affected =
        |machine: &&Machine| machine.id == target.id || is_everywhere && world.percent(70);
    let machines: Vec<_> = cluster.iter().filter(is_affected).collect();

    let older: Vec<_> = machines.iter().map(|machine| read_all(machine)).collect();
    world.pause(0, 3000).await;
    operator.recover().await;

    let files = Vec::from_iter(file_names(target));
    let newest = newest_segment(target);
    let file = if world.percent(35) { newest.as_ref() } else { world.pick(&files) };
    let Some(file) = file else { return };
    let is_stopped = world.percent(40);

    let mut losses = Vec::new();
    for (machine, older) in machines.into_iter().zip(older) {
        let is_newest = Some(file) == newest.as_ref();
        let file = if is_newest { newest_segment(machine) } else { Some(file.clone()) };
        if is_stopped {
            machine.restart(world, Outage::Kill, Duration::ZERO);
        }
        losses.extend(file.and_then(|file| Loss::inflict(world, machine, file, &older)));
    }

    if !is_stopped {
        world.pause(0, 4000).await;
        losses.iter().for_each(|loss| loss.machine.restart(world, Outage::Kill, Duration::ZERO));
    }
    let has_reacted =
        |loss: &Loss| loss.machine.ready_node().is_some() || loss.machine.complaint().is_some();
    world.wait_for(START_TIMEOUT, || losses.iter().all(has_reacted)).await;

    for loss in &losses {
        loss.put_back_if_refused(world);
    }
    for loss in &losses {
        // A replacement may have been granted just before the file came back.
        check_repair_ends(world, loss.machine).await;
    }
    let refusing = losses.iter().filter(|loss| loss.machine.complaint().is_some());
    if let Some(loss) = refusing.clone().next().filter(|_| refusing.count() * 2 >= cluster.len()) {
        let what = format!("with {} back, it {}", loss.file, loss.machine.describe());
        world.fail(loss.machine.id, property::ACKNOWLEDGED_WRITES, what);
    }
}

impl<'a> Loss<'a> {
    /// Returns `None` if the machine has no such file.
    fn inflict(
        world: &World,
        machine: &'a Machine,
        file: String,
        older: &Contents,
    ) -> Option<Loss<'a>> {
        machine.allow_repair();
        let mut original = read_all(machine);
        // The member may sync a frame into the lost file before it notices. It does not acknowledge
        // that frame, but `progress` counts it.
        original.retain(|name, _| *name == file || (name == PROGRESS && file.ends_with(".seg")));
        let current = original.get(&file)?;

        let (how, tampering) = match (older.get(&file), world.below(3)) {
            (Some(older), 0) if older != current => ("replaces", Tampering::Replace(older.clone())),
            (Some(older), 1) if older != current => {
                ("overwrites", Tampering::Overwrite(older.clone()))
            }
            _ => ("deletes", Tampering::Delete),
        };
        world.count(if how == "deletes" { "deleted files" } else { "rolled-back files" });
        world.trace(machine.id, "damage", format!("another program {how} {file}"));
        machine.standing.set(Standing::Damaged);
        machine.tamper(&file, tampering);
        Some(Loss { machine, member: machine.member.get(), file, original })
    }

    fn put_back_if_refused(&self, world: &World) {
        let machine = self.machine;
        let is_replaced = machine.member.get() != self.member
            || machine.disk.borrow().exists("member.damaged").unwrap_or(true);
        // Without its snapshot a member runs, but has no state until an intact one sends it.
        let lacks_state = self.file.contains("/snapshots/") && machine.ready_node().is_none();
        if is_replaced || (machine.node().is_some() && !lacks_state) {
            return;
        }

        if let Some(complaint) = machine.complaint() {
            world.count("starts refused for a lost file");
            // The path of a file, or of the log or the snapshots as a whole.
            let name = self.file.split('/').nth(1).expect("all files are below `member`");
            if !complaint.message.contains(name.trim_end_matches('s')) {
                let what = format!("it has lost {}, but {}", self.file, machine.describe());
                world.fail(machine.id, property::RECOVERY, what);
            }
        }

        world.trace(machine.id, "operator", format!("puts {} back", self.file));
        machine.restart(world, Outage::Kill, Duration::ZERO);
        for (file, contents) in &self.original {
            // A later snapshot may have taken the place of the file's directory.
            let _ = machine.disk.borrow().tamper(file, Tampering::Replace(contents.clone()));
        }
    }
}

fn read_all(machine: &Machine) -> Contents {
    let read = |name: String| Some((name.clone(), machine.disk.borrow().contents(&name).ok()?));
    file_names(machine).into_iter().filter_map(read).collect()
}

fn newest_segment(machine: &Machine) -> Option<String> {
    file_names(machine).into_iter().rfind(|name| name.ends_with(".seg"))
}
