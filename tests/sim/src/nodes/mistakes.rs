//! What an operator does to a cluster, rightly or wrongly.
//!
//! The operator stays within what nodes can detect (docs/adr/0010-identity.md), and destroys a quorum
//! only to force or restore afterwards. So it makes a new mistake only when the last one is
//! repaired. Faults continue meanwhile, except around a copy, a rollback, a clone and a repeated
//! restore, which only a healthy cluster is sure to notice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use balsa_raft_core::{Index, NodeId};
use balsa_raft_storage::files::Files;
use balsa_raft_storage::testing::{Outage, SimFiles};
use tokio::time::timeout;

use super::copies::{LiveCopy, file_names};
use super::faults::Fault;
use super::history::{HistoryId, Origin};
use super::lost_files::lose_file;
use super::machine::{Machine, Settings, Standing};
use super::operator::{Operator, RECOVERY_TIMEOUT, Style, url};
use super::process::Backup;
use super::property;
use super::state::StateDamage;
use super::world::World;

/// How long a node in a healthy cluster may take to notice a mistake.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Something that the operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mistake {
    /// Empties the directories of a minority, and starts their nodes as before.
    Wipe,
    /// Uses a disk that damages one file, and may lose power during the repair.
    Rot,
    /// Uses disks that damage the states of up to all members but one. Other faults meet the
    /// repairs.
    DamageStates,
    /// Puts an old copy of a directory back.
    RollBack,
    /// Starts a second node with a member's name, and often with a copy of its directory.
    Clone,
    Rename,
    /// Gives one machine a new address.
    Move,
    /// Gives all machines new addresses.
    Relocate,
    SetPriority,
    /// Forces a new cluster, whether the other members are destroyed, stopped or running.
    Force,
    /// Restores a backup, which it may have restored before, and sometimes forgets a machine.
    Restore,
    /// Gives a node or the cluster the address of the second cluster.
    Misdirect,
    /// Puts back snapshots of all volumes, which were taken at different times.
    RestoreVolumes,
    /// Stops and copies all voters, lets them run for a while, and puts all copies back.
    RollBackAll,
    /// Copies the files of the only member while it runs, and later starts it from that copy.
    StartFromLiveCopy,
    /// Runs a program that deletes one file of some members, or rolls it back.
    LoseFile,
}

impl Mistake {
    pub(crate) const OF_A_CLUSTER: [Mistake; 15] = [
        Mistake::LoseFile,
        Mistake::RollBackAll,
        Mistake::Rot,
        Mistake::DamageStates,
        Mistake::Wipe,
        Mistake::RollBack,
        Mistake::Clone,
        Mistake::Rename,
        Mistake::Move,
        Mistake::Relocate,
        Mistake::SetPriority,
        Mistake::Force,
        Mistake::Restore,
        Mistake::Misdirect,
        Mistake::RestoreVolumes,
    ];
    pub(crate) const OF_A_SOLE_MEMBER: [Mistake; 3] =
        [Mistake::LoseFile, Mistake::RollBackAll, Mistake::StartFromLiveCopy];

    /// In how many of a hundred runs the operator makes this mistake. Those that can lose data are
    /// in most.
    pub(crate) fn percent_of_runs(self) -> u64 {
        match self {
            Mistake::Wipe
            | Mistake::RollBack
            | Mistake::Force
            | Mistake::StartFromLiveCopy
            | Mistake::LoseFile => 70,
            _ => 35,
        }
    }
}

/// An operator, with its copies and its other machines.
pub(super) struct CarelessOperator<'a> {
    operator: &'a Operator<'a>,
    /// The machine for clones.
    spare: &'a Machine,
    /// The only member of the second cluster.
    foreign: &'a Machine,
    copies: BTreeMap<NodeId, DirectoryCopy>,
    backup: Option<Backup>,
    /// The highest revision of a restored backup. Another restore of the same data gets the same
    /// cluster id.
    restored: i64,
    has_acted: bool,
}

struct DirectoryCopy {
    disk: SimFiles,
    history: HistoryId,
    log_end: Index,
    member: Option<NodeId>,
    /// The addresses of the other machines at that time.
    peer_urls: BTreeSet<String>,
    /// Whether its files are from different moments.
    is_live: bool,
}

impl<'a> CarelessOperator<'a> {
    pub(crate) fn new(
        operator: &'a Operator<'a>,
        spare: &'a Machine,
        foreign: &'a Machine,
    ) -> Self {
        CarelessOperator {
            operator,
            spare,
            foreign,
            copies: BTreeMap::new(),
            backup: None,
            restored: 0,
            has_acted: false,
        }
    }

    /// Whether the cluster can get over this mistake, if it is made now.
    pub(crate) fn may_make(&self, mistake: Mistake) -> bool {
        let operator = self.operator;
        let is_in_order = operator.is_in_order();
        match (mistake, operator.style) {
            // A node that joins needs no earlier record of itself, even in a cluster that is forming.
            (Mistake::Wipe, Style::Join) => is_in_order || !self.has_acted,
            // All others must know the directory's id, or the names of the members.
            (Mistake::Wipe | Mistake::Misdirect, Style::InitialMembers)
            | (Mistake::Relocate, _) => is_in_order && operator.is_healthy(),
            _ => is_in_order,
        }
    }

    /// Makes a mistake, on this machine if it concerns only one.
    pub(crate) async fn make(&mut self, mistake: Mistake, target: &Machine) {
        let world = self.operator.world;
        world.announce("operator", format!("{mistake:?} at {}", target.id));
        self.has_acted = true;
        match mistake {
            Mistake::Wipe => self.wipe(target),
            Mistake::DamageStates => self.damage_states(target).await,
            Mistake::Rot => self.rot(target).await,
            Mistake::RollBack => self.roll_back(target).await,
            Mistake::Clone => self.start_clone(target).await,
            Mistake::Rename => {
                world.count("renames");
                target.settings.borrow_mut().name = format!("{}-{}", target.id, world.tick());
                self.start_soon(target);
            }
            Mistake::Move => {
                world.count("moves");
                self.give_new_address(target);
                self.operator.correct_settings();
            }
            Mistake::Relocate => self.relocate(),
            Mistake::SetPriority => {
                world.count("priorities set");
                target.settings.borrow_mut().priority = world.below(4) as u32;
                self.start_soon(target);
            }
            Mistake::Force => self.force(target),
            Mistake::Restore => self.restore(target).await,
            Mistake::Misdirect => self.misdirect(target).await,
            Mistake::RestoreVolumes => self.restore_volumes().await,
            Mistake::RollBackAll => {
                self.copies.clear();
                self.operator.roll_back_all().await;
            }
            Mistake::LoseFile => lose_file(self.operator, target).await,
            Mistake::StartFromLiveCopy => self.start_from_live_copy(target).await,
        }
    }

    /// Copies a member's directory, and takes a backup from it.
    pub(crate) async fn save_copies(&mut self, machine: &Machine) {
        if self.operator.is_in_order() && self.operator.is_healthy() {
            if let Some(copy) = DirectoryCopy::take(self.operator.world, machine).await {
                self.copies.insert(machine.id, copy);
            }
            self.take_backup(machine).await;
        }
    }

    fn wipe(&self, target: &Machine) {
        let Operator { world, cluster, .. } = *self.operator;
        let second = world.pick(cluster).filter(|_| cluster.len() >= 5);
        for machine in [target].into_iter().chain(second) {
            world.count("wipes");
            machine.wipe(world);
            self.start_soon(machine);
        }
    }

    /// The damage must be gone before the next mistake, or the two could cost the quorum.
    async fn rot(&self, target: &Machine) {
        let Operator { world, cluster, style } = *self.operator;
        self.operator.recover().await;

        let files = Vec::from_iter(file_names(target));
        let is_read = |name: &&String| {
            name.contains("/own-")
                || ["record", "identity", "store", ".seg"].iter().any(|end| name.ends_with(end))
        };
        let was_repaired = files.iter().any(|name| name.ends_with("repaired"))
            || target.disk.borrow().exists("member.damaged").unwrap_or(true);
        let files: Vec<_> = files.iter().filter(is_read).collect();
        let Some(&file) = world.pick(&files).filter(|_| !was_repaired) else { return };

        world.count("damaged files");
        world.trace(target.id, "damage", file.clone());
        let member = target.member.get();
        // A snapshot is repaired in place, whatever the settings are.
        let is_snapshot = file.contains("/own-");
        if !is_snapshot {
            target.standing.set(Standing::Damaged);
        }
        target.rot(file, world.below(8));
        if world.percent(50) {
            Fault::CrashInDiskOperation.inject(world, cluster, target);
        }

        let needs_operator = || {
            !is_snapshot
                && (style == Style::InitialMembers || target.was_forced.get())
                && (target.knows_of_damage() || target.complaint().is_some())
        };
        // A new snapshot may replace the file before anything reads it.
        let is_gone = || {
            target.ready_node().is_some()
                && !target.knows_of_damage()
                && (target.member.get() != member
                    || target.disk.borrow().exists(file).is_ok_and(|exists| !exists))
        };
        // The scrub would take a quarter of an hour to find some of this damage. A start reads it all.
        let is_noticed = || target.knows_of_damage() || needs_operator() || is_gone();
        if !world.wait_for(Duration::from_secs(5), is_noticed).await {
            target.restart(world, Outage::Kill, Duration::ZERO);
        }
        if !world.wait_for(RECOVERY_TIMEOUT, || needs_operator() || is_gone()).await {
            self.operator.give_up(&format!("{file} stays damaged")).await;
        }
        if needs_operator() {
            self.operator.replace(target);
        }
    }

    async fn damage_states(&self, intact: &Machine) {
        let Operator { world, cluster, .. } = *self.operator;
        self.operator.recover().await;

        let machines = || self.operator.machines();
        let members = || Vec::from_iter(cluster.iter().map(|machine| machine.member.get()));
        let before = members();
        for machine in machines().filter(|machine| machine.id != intact.id && world.percent(70)) {
            let damage = if world.percent(60) { StateDamage::Commits } else { StateDamage::Scrubs };
            world.count("damaged states");
            world.trace(machine.id, "damage", format!("its state, for {damage:?}"));
            machine.allow_repair();
            machine.damage_state(damage);
            if world.percent(30) {
                world.count("failing calls");
                let calls = machine.disk.borrow().counters().calls;
                machine.fail_call_at(calls + 1 + world.below(300));
            }
        }

        for _ in 0..world.below(4) {
            world.pause(0, 1500).await;
            if let Some((fault, target)) = world.pick(&Fault::ALL).zip(world.pick(cluster)) {
                fault.inject(world, cluster, target);
            }
        }

        world.pause(0, 3000).await;
        self.operator.recover().await;
        let are_repaired = || {
            // An earlier repair may have been recorded only just now.
            machines().for_each(Machine::allow_repair);
            machines().all(Machine::is_intact) && members() == before
        };
        if !world.wait_for(RECOVERY_TIMEOUT, are_repaired).await {
            self.operator.give_up("a state was not repaired in place").await;
        }
    }

    async fn roll_back(&mut self, target: &Machine) {
        let operator = self.operator;
        let world = operator.world;
        operator.recover().await;
        // The rollback of a leader is one across an election.
        let leader = operator.leader().map(|leader| leader.id);
        let mut candidates = [target].into_iter().chain(operator.cluster);
        let target =
            candidates.find(|machine| Some(machine.id) != leader).expect("there is a follower");
        let copy = match self.copies.remove(&target.id) {
            None => DirectoryCopy::take(world, target).await,
            saved => saved,
        };
        let Some(copy) = copy else { return };

        // The leader must know that the member has had more. An election may still hide the
        // rollback, so the others must have everything that is committed.
        let is_detectable = || {
            let Some(leader) = operator.leader().filter(|leader| leader.id != target.id) else {
                return false;
            };
            let Some(status) = leader.node().map(|node| node.status()) else { return false };
            let counts = |id| {
                !status.membership.is_read_replica(id)
                    || Some(id) == target.node().map(|node| node.member)
            };
            (status.commit > copy.log_end || Some(copy.history) != world.current.get())
                && status.peers.iter().all(|peer| !counts(peer.id) || peer.matched >= status.commit)
        };
        if !world.wait_for(Duration::from_secs(1), is_detectable).await {
            return;
        }

        world.count("rollbacks");
        target.turn_off(world, Outage::Kill);
        let volume = target.disk.borrow().clone();
        let member = target.member.get();
        target.replace_disk(world, copy.disk, Some(copy.history));
        target.may_be_corrupt.set(copy.is_live);
        target.restart(world, Outage::Kill, Duration::ZERO);
        if Some(copy.history) != world.current.get() {
            return;
        }

        let has_reacted = || target.complaint().is_some() || target.ready_node().is_some();
        // Nobody contacts a removed member. If all others have moved, it cannot ask them either, and
        // can only report that it reaches no majority.
        let is_stranded = copy.member != member
            && copy.peer_urls.is_disjoint(&urls_of_others(operator.cluster, target));
        // A copy whose files do not fit together is repaired.
        let may_repair = copy.is_live && operator.style == Style::Join;
        let limit = if may_repair { RECOVERY_TIMEOUT } else { DETECTION_TIMEOUT };
        if !world.wait_for(limit, has_reacted).await && !is_stranded {
            operator.give_up("a rolled-back node neither serves nor reports an error").await;
        }
        if is_stranded || target.complaint().is_some() && world.percent(50) {
            world.trace(target.id, "operator", "puts the current volume back".to_owned());
            target.replace_disk(world, volume, world.current.get());
            target.member.set(member);
            target.standing.set(Standing::Confirmed);
            self.start_soon(target);
        }
    }

    /// The snapshots are from one term. Otherwise that term could get a second leader, and two
    /// entries with the same index and term could differ.
    async fn restore_volumes(&mut self) {
        let operator = self.operator;
        let Operator { world, cluster, .. } = *operator;
        operator.recover().await;
        let origin = world.acknowledged_now();

        let mut volumes = Vec::new();
        let mut terms = BTreeSet::new();
        let first = world.below(cluster.len() as u64) as usize;
        for machine in cluster.iter().cycle().skip(first).take(cluster.len()) {
            volumes.push((machine, machine.copy_disk()));
            terms.insert(machine.node().map(|node| node.status().hard_state.term));
            world.pause(0, 1500).await;
        }
        if terms.len() > 1 || !operator.advance_read_replicas().await || !operator.is_healthy() {
            return;
        }

        world.count("restores of all volumes");
        let history = self.begin_history(origin);
        for (machine, volume) in volumes {
            machine.replace_disk(world, volume, Some(history));
            machine.restart(world, Outage::Kill, world.duration(0, 4000));
        }
        // The member with the newest volume may find that the others have gone on without it.
        let has_reacted =
            |machine: &Machine| machine.complaint().is_some() || machine.ready_node().is_some();
        if !world.wait_for(RECOVERY_TIMEOUT, || cluster.iter().all(has_reacted)).await {
            operator.give_up("a restored volume neither serves nor reports an error").await;
        }
    }

    async fn start_from_live_copy(&mut self, machine: &Machine) {
        let operator = self.operator;
        let world = operator.world;
        operator.recover().await;
        let origin = world.acknowledged_now();
        let copy = LiveCopy::take(world, machine).await;
        world.pause(0, 1000).await;
        let status = || machine.node().map(|node| node.status());
        let applied = status().map(|before| before.applied);
        if !operator.advance_read_replicas().await {
            return;
        }
        // Such a snapshot would carry the replicas' last writes into the next history.
        let has_later_snapshot = status()
            .is_some_and(|now| now.takes_snapshot || Some(now.snapshot) > applied)
            && world.read_replicas().next().is_some();

        world.count("live copies of a sole member");
        machine.turn_off(world, Outage::Kill);
        let original = machine.disk.borrow().clone();
        // kubeadm copies it over the original, whose later files then remain.
        let is_mixed = world.percent(50) && !has_later_snapshot;
        let target = if is_mixed { machine.copy_disk() } else { SimFiles::new(world.bits()) };
        let may_be_corrupt = copy.has_raced || is_mixed && copy.lacks_files_of(machine);
        machine.replace_disk(world, copy.write_to(&target), Some(self.begin_history(origin)));
        machine.standing.set(Standing::New);
        machine.may_be_corrupt.set(may_be_corrupt);
        machine.restart(world, Outage::Kill, Duration::ZERO);

        let has_reacted = || machine.complaint().is_some() || machine.ready_node().is_some();
        if !world.wait_for(DETECTION_TIMEOUT, has_reacted).await {
            operator.give_up("a live copy neither serves nor reports an error").await;
        }
        if machine.complaint().is_some() {
            world.count("live copies of a sole member rejected");
            world.trace(machine.id, "operator", "puts the original back".to_owned());
            world.origin.set(None);
            world.restores.borrow_mut().insert(origin.parent.cluster, origin.parent.restore);
            machine.replace_disk(world, original, Some(origin.parent));
            machine.standing.set(Standing::New);
            self.start_soon(machine);
        }
    }

    /// Announces a history that has the lineage of its parent, and returns its id.
    fn begin_history(&mut self, origin: Origin) -> HistoryId {
        // No node could tell that an earlier copy belongs to another history.
        self.copies.clear();
        self.operator.world.announce_history(origin)
    }

    async fn start_clone(&self, original: &Machine) {
        let CarelessOperator { operator, spare, .. } = *self;
        let world = operator.world;
        operator.recover().await;

        world.count("clones");
        spare.wipe(world);
        spare.settings.replace(Settings { url: spare.url(), ..original.settings.borrow().clone() });
        if operator.style == Style::InitialMembers || world.percent(60) {
            spare.replace_disk(world, original.copy_disk(), original.history.get());
        }
        if operator.style == Style::Join && world.percent(50) {
            // Now only the leader can tell that the original is running.
            world.network.cut(&spare.url(), &original.url());
        }
        spare.restart(world, Outage::Kill, Duration::ZERO);

        let has_started = || spare.node().is_some();
        world.wait_for(DETECTION_TIMEOUT, || spare.complaint().is_some() || has_started()).await;
        if has_started() {
            let what = format!("it runs beside {}, whose name it has", original.id);
            world.fail(spare.id, property::ONE_PROCESS, what);
        }
        spare.turn_off(world, Outage::Kill);
        world.heal_network();
    }

    fn relocate(&self) {
        let operator = self.operator;
        operator.world.count("relocations");
        operator.cluster.iter().for_each(|machine| self.give_new_address(machine));
        operator.correct_settings();

        let members = operator.members();
        for machine in operator.cluster {
            machine.settings.borrow_mut().relocated.clone_from(&members);
        }
    }

    fn give_new_address(&self, machine: &Machine) {
        self.start_soon(machine);
        // It has done nothing wrong, but it has no vote until the others know its address.
        machine.standing.set(Standing::New);
        let world = self.operator.world;
        machine.settings.borrow_mut().url = url(world.machines.len() as u64 + world.tick());
    }

    fn force(&self, survivor: &Machine) {
        let Operator { world, cluster, .. } = *self.operator;
        let (Some(parent), Some(member)) = (world.current.get(), survivor.member.get()) else {
            return;
        };

        world.count("forces");
        self.start_soon(survivor);
        let names_epoch = survivor.was_forced.get() || world.percent(20);
        survivor.settings.borrow_mut().force = true;
        survivor.settings.borrow_mut().force_from_epoch = names_epoch.then_some(parent.epoch);
        let revision = world.history(parent).stored_by(member);
        world.origin.set(Some(Origin { parent, revision }));

        let fate = world.below(3);
        for machine in cluster.iter().filter(|machine| machine.id != survivor.id) {
            machine.standing.set(Standing::Damaged);
            match fate {
                0 => self.operator.replace(machine),
                1 => machine.restart(world, Outage::PowerLoss, world.duration(500, 5000)),
                _ => {}
            }
        }
    }

    async fn take_backup(&mut self, machine: &Machine) {
        if let Some(node) = machine.ready_node()
            && let Ok(Ok(backup)) = timeout(Duration::from_secs(1), node.backup()).await
        {
            self.operator.world.count("backups");
            self.backup = Some(backup);
        }
    }

    async fn restore(&mut self, target: &Machine) {
        let operator = self.operator;
        let world = operator.world;
        if self.backup.is_none() {
            self.take_backup(target).await;
        }
        let Some(backup) = self.backup.take() else { return };

        let is_new = backup.origin.revision > self.restored;
        self.restored = self.restored.max(backup.max_revision);
        if is_new {
            operator.restore(&backup, world.percent(30).then_some(target.id));
        }
        if !is_new || world.percent(40) {
            self.restore_again(&backup, target).await;
        }
    }

    /// Restores a backup of the running cluster's origin, and forgets a machine that has the same
    /// cluster id as the others.
    async fn restore_again(&mut self, backup: &Backup, forgotten: &Machine) {
        let operator = self.operator;
        let Operator { world, cluster, .. } = *operator;
        // Only the recorded storage ids tell the two restores apart.
        operator.recover().await;
        // A copy may be from an epoch that seems to supersede the restored one.
        self.copies.clear();

        world.count("repeated restores");
        operator.restore(backup, Some(forgotten.id));
        cluster.iter().for_each(|machine| machine.standing.set(Standing::Damaged));
        if world.percent(50) {
            forgotten.restart(world, Outage::PowerLoss, world.duration(0, 4000));
        }

        let has_complaint = || cluster.iter().any(|machine| machine.complaint().is_some());
        if world.wait_for(DETECTION_TIMEOUT, has_complaint).await {
            world.trace(forgotten.id, "operator", "restores all machines".to_owned());
            operator.restore(backup, None);
        } else {
            operator.replace(forgotten);
        }
    }

    async fn misdirect(&self, target: &Machine) {
        let Operator { world, style, .. } = *self.operator;
        let foreign_url = self.foreign.url();
        world.count("wrong addresses");
        if world.percent(30) {
            if let Some(node) = target.ready_node() {
                let adding = node.call(node.client.cluster().member_add_as_learner([foreign_url]));
                // Whatever the outcome, the next repair removes the learner.
                let _ = timeout(Duration::from_secs(1), adding).await;
            }
            return;
        }

        if world.percent(50) {
            target.wipe(world);
        }
        self.start_soon(target);
        let mut settings = target.settings.borrow_mut();
        match style {
            Style::Join => settings.join = vec![foreign_url],
            Style::InitialMembers => {
                let own = (settings.name.clone(), settings.url.clone());
                settings.initial_members = vec![own, (self.foreign.name(), foreign_url)];
                settings.join_existing = true;
            }
        }
    }

    fn start_soon(&self, machine: &Machine) {
        let world = self.operator.world;
        machine.restart(world, Outage::Kill, world.duration(0, 300));
    }
}

impl DirectoryCopy {
    /// Takes a snapshot of the volume, or copies its files. `None` if the node is not running.
    async fn take(world: &World, machine: &Machine) -> Option<DirectoryCopy> {
        let is_live = world.percent(40);
        let disk = if is_live {
            world.count("live copies of a member with peers");
            LiveCopy::take(world, machine).await.write_to(&SimFiles::new(world.bits()))
        } else {
            machine.copy_disk()
        };
        let node = machine.node()?;
        Some(DirectoryCopy {
            disk,
            history: node.history,
            log_end: node.status().last.index,
            member: machine.member.get(),
            peer_urls: urls_of_others(&world.machines, machine),
            is_live,
        })
    }
}

fn urls_of_others(machines: &[Machine], machine: &Machine) -> BTreeSet<String> {
    let others = machines.iter().filter(|other| other.id != machine.id);
    others.map(|other| other.settings.borrow().url.clone()).collect()
}
