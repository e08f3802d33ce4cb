//! Opens the five workers of a node, and gives them a common interface.

use balsa_raft_core::{LogId, Raft, Status, Term, Time};
use balsa_raft_storage::RawStateMachine;

use crate::apply_worker::ApplyWorker;
use crate::config::DriverConfig;
use crate::error::{FatalError, OpenError};
use crate::fetch_worker::FetchWorker;
use crate::force_new_cluster::force_new_cluster;
use crate::log_worker::LogWorker;
use crate::queues::{Inboxes, Output, Worker};
use crate::raft_worker::RaftWorker;
use crate::recovery::{Loss, RecoveredState, Stores, recover, recover_despite};
use crate::snapshot_worker::SnapshotWorker;

/// The workers of a node.
pub struct Workers<S: RawStateMachine + ?Sized> {
    /// Steps the core.
    pub raft: RaftWorker,
    /// Writes the log.
    pub log: LogWorker,
    /// Applies entries.
    pub apply: ApplyWorker<S>,
    /// Reads old entries, sends and receives snapshots.
    pub fetch: FetchWorker,
    /// Writes snapshots.
    pub snapshot: SnapshotWorker,
}

/// What recovery found and repaired at startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecoveryReport {
    /// Whether a crash had interrupted the installation of a snapshot. It is complete now.
    pub finished_install: bool,
    /// How many bytes the log store cut from the end of the log, because a crash had left the last
    /// write incomplete. That write was never synced, so no acknowledged data is lost.
    pub cut_off_bytes: u64,
    /// The log begins after this position.
    pub base: LogId,
    /// The log ends at this position.
    pub last: LogId,
    /// The term that the node was in.
    pub term: Term,
}

impl<S: RawStateMachine + ?Sized> Workers<S> {
    /// Opens a node from its stores, and reports what recovery found.
    ///
    /// # Errors
    ///
    /// [`OpenError::Limit`] or [`OpenError::Restore`] if a setting is invalid, and
    /// [`OpenError::Storage`] if a disk operation fails. [`OpenError::Restore`] or
    /// [`OpenError::StateOfAnotherLog`] if the stores contradict each other; see
    /// [`recovery`](crate::recovery).
    pub fn open(
        config: &DriverConfig,
        mut stores: Stores<S>,
        now: Time,
    ) -> Result<(Workers<S>, RecoveryReport), OpenError> {
        config.check_messages()?;
        let own = (config.raft.id, config.raft.incarnation);
        let recovered = match config.loss {
            Some(loss) => recover_despite(loss, &mut stores)?,
            None => recover(&mut stores)?,
        };
        let RecoveredState { mut saved, purge_bound, finished_install, cut_off_bytes } = recovered;
        if config.force_new_cluster {
            force_new_cluster(stores.log.as_mut(), &mut saved, config.raft.id)?;
        }

        let is_state_lost = config.loss == Some(Loss::State);
        let restore = if is_state_lost { Raft::restore_without_state } else { Raft::restore };
        let raft = restore(config.raft.clone(), saved, now)?;
        let Status { base, last, hard_state, .. } = raft.status();
        let report =
            RecoveryReport { finished_install, cut_off_bytes, base, last, term: hard_state.term };

        let Stores { log, machine, snapshots } = stores;
        let reader = log.reader();
        let unflushed = config.limits.unflushed_bytes;
        let log = LogWorker::new(log, snapshots.clone(), purge_bound, unflushed);

        let validator = machine.validator();
        let mut apply = ApplyWorker::new(machine, snapshots.clone(), own);
        apply.is_damaged = is_state_lost;

        let workers = Workers {
            raft: RaftWorker::new(raft, config, validator.clone()),
            log,
            apply,
            fetch: FetchWorker::new(reader, snapshots.clone(), validator, config.limits.clone()),
            snapshot: SnapshotWorker::new(snapshots),
        };
        Ok((workers, report))
    }

    pub(crate) fn get(&self, worker: Worker) -> &dyn AnyWorker<S::Reply> {
        match worker {
            Worker::Raft => &self.raft,
            Worker::Log => &self.log,
            Worker::Apply => &self.apply,
            Worker::Fetch => &self.fetch,
            Worker::Snapshot => &self.snapshot,
        }
    }

    pub(crate) fn get_mut(&mut self, worker: Worker) -> &mut dyn AnyWorker<S::Reply> {
        match worker {
            Worker::Raft => &mut self.raft,
            Worker::Log => &mut self.log,
            Worker::Apply => &mut self.apply,
            Worker::Fetch => &mut self.fetch,
            Worker::Snapshot => &mut self.snapshot,
        }
    }
}

/// The common interface of all workers. It lets the single-threaded `Driver` and a threaded node
/// run them in the same way. Each worker uses only its own inbox.
pub trait AnyWorker<R>: Send {
    /// Whether a run would do something now.
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool;

    /// Handles the worker's inbox.
    ///
    /// # Errors
    ///
    /// [`FatalError`] if the node must stop. The worker does no further work.
    fn run(
        &mut self,
        now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<(), FatalError>;

    /// Runs the worker if it has work, and returns whether it ran.
    ///
    /// # Errors
    ///
    /// [`FatalError`] if the node must stop. The worker does no further work.
    fn run_if_ready(
        &mut self,
        now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<bool, FatalError> {
        let has_work = self.has_work(inboxes, now);
        if has_work {
            self.run(now, inboxes, out)?;
        }
        Ok(has_work)
    }

    /// When the worker's next timer is due.
    fn next_wakeup(&self) -> Time {
        Time::NEVER
    }

    /// Whether [`AnyWorker::idle`] would do something.
    fn has_idle_work(&self, _inboxes: &Inboxes) -> bool {
        false
    }

    /// Does background work when input has briefly stopped.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] or [`FatalError::State`] if a write fails. The node must stop.
    fn idle(&mut self, _inboxes: &Inboxes) -> Result<(), FatalError> {
        Ok(())
    }

    /// Makes everything durable before a graceful shutdown.
    ///
    /// # Errors
    ///
    /// [`FatalError::Log`] or [`FatalError::State`] if a last write fails.
    fn close(&mut self, _inboxes: &Inboxes) -> Result<(), FatalError> {
        Ok(())
    }

    /// Fails all clients waiting at this worker, because the node is stopping.
    fn abandon(&mut self, _inboxes: &mut Inboxes, _out: &mut Output<R>) {}
}

impl<R> AnyWorker<R> for RaftWorker {
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool {
        self.has_work(&inboxes.raft, now)
    }

    fn run(
        &mut self,
        now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        self.run(now, &mut inboxes.raft, out);
        Ok(())
    }

    fn next_wakeup(&self) -> Time {
        self.next_wakeup()
    }

    fn abandon(&mut self, inboxes: &mut Inboxes, out: &mut Output<R>) {
        self.abandon(&mut inboxes.raft, out);
    }
}

impl<R> AnyWorker<R> for LogWorker {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.log)
    }

    fn run(
        &mut self,
        _now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        self.run(&mut inboxes.log, out)
    }

    fn has_idle_work(&self, inboxes: &Inboxes) -> bool {
        self.has_idle_work(&inboxes.log)
    }

    fn idle(&mut self, inboxes: &Inboxes) -> Result<(), FatalError> {
        self.idle(&inboxes.log)
    }

    fn close(&mut self, inboxes: &Inboxes) -> Result<(), FatalError> {
        self.rescue_files();
        self.idle(&inboxes.log)
    }
}

impl<S: RawStateMachine + ?Sized> AnyWorker<S::Reply> for ApplyWorker<S> {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.apply)
    }

    fn run(
        &mut self,
        _now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<S::Reply>,
    ) -> Result<(), FatalError> {
        self.run(&mut inboxes.apply, out)
    }

    fn has_idle_work(&self, inboxes: &Inboxes) -> bool {
        self.has_idle_work(&inboxes.apply)
    }

    fn idle(&mut self, _inboxes: &Inboxes) -> Result<(), FatalError> {
        self.idle()
    }

    fn close(&mut self, _inboxes: &Inboxes) -> Result<(), FatalError> {
        self.flush()
    }

    fn abandon(&mut self, inboxes: &mut Inboxes, out: &mut Output<S::Reply>) {
        self.abandon(&mut inboxes.apply, out);
    }
}

impl<R> AnyWorker<R> for FetchWorker {
    fn has_work(&self, inboxes: &Inboxes, now: Time) -> bool {
        self.has_work(&inboxes.fetch, now)
    }

    fn run(
        &mut self,
        now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        self.run(now, &mut inboxes.fetch, out)
    }

    fn next_wakeup(&self) -> Time {
        self.next_wakeup()
    }
}

impl<R> AnyWorker<R> for SnapshotWorker {
    fn has_work(&self, inboxes: &Inboxes, _now: Time) -> bool {
        self.has_work(&inboxes.snapshot)
    }

    fn run(
        &mut self,
        _now: Time,
        inboxes: &mut Inboxes,
        out: &mut Output<R>,
    ) -> Result<(), FatalError> {
        self.run(&mut inboxes.snapshot, out);
        Ok(())
    }
}
