//! Carries out what the [state machine](super::machine) decides, and tells it the member's
//! situation.

use std::sync::Arc;
use std::time::Duration;

use balsa_raft_core::Raft;
use balsa_raft_driver::FatalError;
use balsa_raft_storage::StorageError;

use super::machine::{Command, Event, Phase, Repair, Situation};
use super::replacement::{Obstacle, Replacement};
use super::{DamageMonitor, Part, has_returned, last_repair};
use crate::directory::{LOG, SNAPSHOTS};
use crate::environment::Executor;
use crate::error::NodeError;
use crate::health::HealthMonitor;
use crate::replica::Admission;
use crate::space::SpaceMonitor;
use crate::workers::WorkerHandle;

const REMEDY: &str = "keep its data, and see \
    https://github.com/balsa-kv/balsa/blob/main/docs/operations/disk-failures.md#damaged-data";

/// Repairs all damage that the monitor finds.
pub(crate) struct Repairer<R> {
    pub damage: Arc<DamageMonitor>,
    pub space: Arc<SpaceMonitor>,
    pub health: Arc<HealthMonitor<R>>,
    pub workers: WorkerHandle<R>,
    pub runtime: Executor,
    pub election_timeout: Duration,
    pub replacement: Option<Arc<Replacement>>,
    pub admission: Arc<Admission>,
}

/// What in the data directory prevents each kind of repair, if anything does.
#[derive(Clone, Copy)]
struct DiskObstacles {
    copy: Option<Obstacle>,
    replacement: Option<Obstacle>,
}

/// What was last logged about the current damage, so that it is not repeated.
#[derive(Default)]
struct Logged {
    damage: Option<String>,
    obstacle: Option<Obstacle>,
}

impl<R: Send + 'static> Repairer<R> {
    pub(crate) async fn run(self) {
        let mut state = self.damage.state.subscribe();
        let mut logged = Logged::default();
        while state.wait_for(|state| state.phase() != Phase::Intact).await.is_ok() {
            logged.damage(self.damage.worst());
            let situation = self.situation().await;
            let (command, entered) = self.damage.tick(&situation);
            let phase = state.borrow_and_update().phase();
            self.workers.repair_state(matches!(phase, Phase::Copying { .. }));
            self.health.update();

            logged.step(command, entered);
            if let Some(command) = command {
                self.perform(command).await;
            }
            tokio::select! {
                biased;
                _ = state.changed() => {}
                () = self.runtime.sleep(self.election_timeout / 4) => {}
            }
        }
    }

    async fn situation(&self) -> Situation {
        let disk = self.examine_disk().await;
        let credential = self.lacks_credential().await.then_some(Obstacle::NoCredential);
        let health = self.health.check();
        let status = self.workers.status();
        let no_leader = (!health.has_intact_leader).then_some(Obstacle::NoIntactLeader);
        let firewall = (!health.diagnosis.dial_errors.is_empty()).then_some(Obstacle::Firewall);
        Situation {
            is_sole_voter: self.workers.is_sole_voter(),
            is_dispensable: health.diagnosis.is_dispensable,
            copy_obstacle: disk.copy.or(no_leader),
            replacement_obstacle: credential.or(disk.replacement).or(firewall),
            has_room_for_flush: self.space.published.borrow().has_room_for_flush(),
            is_installing: self.workers.with_core(Raft::is_installing),
            takes_snapshot: status.takes_snapshot,
            snapshot: status.snapshot,
            applied: status.applied,
            last: status.last.index,
        }
    }

    /// Whether the member would ask for a replacement after it has stopped, and would be refused.
    async fn lacks_credential(&self) -> bool {
        let needs_successor = self.damage.has(Part::Identity) || self.damage.has(Part::LogFiles);
        let Some(replacement) = self.replacement.clone().filter(|_| needs_successor) else {
            return false;
        };
        let admission = Arc::clone(&self.admission);
        let check = move || replacement.lacks_credential(&admission);
        self.runtime.spawn_blocking(check).await.unwrap_or(true)
    }

    /// Records the damage on disk, and reads the data directory to find out which repairs are
    /// allowed.
    async fn examine_disk(&self) -> DiskObstacles {
        let monitor = Arc::clone(&self.damage);
        let replacement = self.replacement.clone();
        let examine = move || {
            // A failure of either step is retried at the next tick.
            let _ = monitor.save();
            // The damage may be that the snapshot directory was deleted. Every repair needs that
            // directory, so recreate it.
            if monitor.data_dir.has(LOG).unwrap_or(false) {
                let _ = monitor.data_dir.part(SNAPSHOTS);
            }
            DiskObstacles::read(&monitor, replacement.as_deref())
        };

        let unreadable = Some(Obstacle::Unreadable);
        let unknown = DiskObstacles { copy: unreadable, replacement: unreadable };
        self.runtime.spawn_blocking(examine).await.unwrap_or(unknown)
    }

    async fn perform(&self, command: Command) {
        let what = || self.damage.worst().unwrap_or_default();
        match command {
            Command::RenewSnapshot(purge_through) => self.workers.renew_snapshot(purge_through),
            Command::Record(repair) => self.record(repair).await,
            Command::Fail => {
                let error = FatalError::State(StorageError::corrupt("the state", &what()));
                self.workers.stop_because(NodeError::Failed(Arc::new(error)));
            }
            Command::Retire => self.workers.stop_because(NodeError::LogDamaged(what())),
            Command::Wait(_) => {}
        }
    }

    async fn record(&self, repair: Option<Repair>) {
        let monitor = Arc::clone(&self.damage);
        match self.runtime.spawn_blocking(move || monitor.save_recovery(repair)).await {
            Ok(Ok(())) => self.damage.handle(Event::Recorded),
            Ok(Err(error)) => {
                let what = "record the end of the damage";
                return tracing::warn!(what, %error, "operation failed, will retry");
            }
            Err(_cancelled) => return,
        }

        if repair.is_some() {
            tracing::warn!("the repair is complete: check this member's disk");
        } else {
            tracing::warn!("the damage is gone: this member counts as intact again");
        }
    }
}

impl DiskObstacles {
    /// Reads the data directory. This blocks.
    fn read(monitor: &DamageMonitor, replacement: Option<&Replacement>) -> DiskObstacles {
        let found_at = monitor.found_at();
        DiskObstacles {
            copy: match last_repair(&monitor.data_dir) {
                Ok(at) => has_returned(at, found_at).then_some(Obstacle::Returned),
                Err(_) => Some(Obstacle::Unreadable),
            },
            replacement: match replacement {
                Some(replacement) if monitor.has(Part::Identity) => {
                    replacement.check(found_at).err()
                }
                _ => Some(Obstacle::Disabled),
            },
        }
    }
}

impl Logged {
    fn damage(&mut self, worst: Option<String>) {
        if worst == self.damage {
            return;
        }
        if let Some(error) = &worst {
            tracing::error!(error, "this member is damaged");
        }
        *self = Logged { damage: worst, obstacle: None };
    }

    fn step(&mut self, command: Option<Command>, entered: Option<Phase>) {
        if let Some(Command::Wait(why)) = command
            && self.obstacle.replace(why) != Some(why)
        {
            tracing::warn!(%why, remedy = REMEDY, "this member cannot repair itself yet");
        }

        match entered {
            Some(Phase::Verifying { .. }) => tracing::info!("verifying all data of this member"),
            Some(Phase::Copying { .. }) => {
                self.obstacle = None;
                tracing::warn!("repairing the state with a snapshot from the leader");
            }
            Some(Phase::Applying(_)) => {
                self.obstacle = None;
                tracing::warn!("the state is intact: repairing with a new snapshot");
            }
            _ => {}
        }
    }
}
