//! Sends writes until their outcome is known, and groups concurrent ones into one log entry.
//!
//! The cost of a small command is dominated by its entry: the bookkeeping in each worker, the
//! record in the reply table, and waking its caller from another thread. So a write that finds
//! others in flight joins a group. The group's task replicates all its commands as one entry, and
//! hands out the replies.
//!
//! A group stays open until the previous one has its replies, and the callers that these woke have
//! run. Otherwise callers that write in a loop would split into small groups that never merge
//! again. If commits are slow, as between regions, groups are pipelined after [`MAX_GROUP_DELAY`].
//!
//! The group has its own task because no caller can be relied on: any of them may be dropped, or
//! not polled for a long time. The task runs on the callers' runtime, which wakes them fastest, so
//! callers on different runtimes do not share a group.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::machine::{
    AnyReplies, Commands, FORMAT, Outcome, PendingWrite, Session, StateMachine, UnresolvedWrite,
};
use balsa_panics::lock;
use balsa_raft_driver::request::{
    IndeterminateReason, MAX_COMMAND_BYTES, RejectReason, RequestError,
};
use bytes::Bytes;
use tokio::runtime::{Handle, Id, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{Inner, ReplicatedNode, ReplicationError};
use balsa_raft_runtime::RETRY_BACKOFF;
use balsa_raft_runtime::environment::Executor;
use balsa_raft_runtime::{CallError, Trace, yield_now};

/// A group takes no command that would make it larger than this.
const GROUP_BYTES: usize = 64 * 1024;
const _: () = assert!(GROUP_BYTES <= MAX_COMMAND_BYTES, "a group becomes one entry");
/// The longest time that a group waits for the previous one.
const MAX_GROUP_DELAY: Duration = Duration::from_millis(5);

/// When a write may be sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    /// Only while a majority has enough disk space.
    IfSpace,
    /// Its commands free space.
    Always,
}

/// Commands that are ready to be sent.
pub(crate) struct Write {
    pub commands: Commands,
    pub count: usize,
    pub admission: Admission,
}

/// The single writes of a node, whose replies have the type `R`.
pub(crate) struct Groups<R> {
    node: Arc<Inner>,
    /// The groups that have not been sent, each with a task that will take one.
    waiting: Mutex<VecDeque<Group<R>>>,
    /// Held by a group's task until it has handed out the replies.
    turn: Arc<tokio::sync::Mutex<()>>,
}

struct Group<R> {
    /// The runtime of its task.
    runtime: Id,
    /// That of all its commands, which are rejected together.
    admission: Admission,
    commands: Commands,
    /// One for each command.
    callers: Vec<oneshot::Sender<Result<R, ReplicationError>>>,
}

impl<S: StateMachine> ReplicatedNode<S> {
    /// Encodes commands, and checks that every member has their version.
    pub(crate) async fn prepare(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Write, ReplicationError> {
        // A node that has just started may know neither the members nor the version of the data.
        let inner = &self.inner;
        let is_upgrading = inner.state.data_version() != S::VERSION;
        if is_upgrading && self.check_ready().is_err() {
            Box::pin(inner.catch_up()).await?;
        }

        let write = self.encode(commands)?;
        if is_upgrading {
            inner.check_version(write.commands.version).await?;
        }
        Ok(write)
    }

    /// Encodes commands in the types of the data's version.
    fn encode(
        &self,
        commands: impl IntoIterator<Item = S::Command>,
    ) -> Result<Write, ReplicationError> {
        let data_version = self.inner.state.data_version();
        let empty = Commands { bytes: Vec::with_capacity(64), version: 0 };
        let mut write = Write { commands: empty, count: 0, admission: Admission::Always };
        for command in commands {
            let encoded = self.program.encode(&command, data_version, &mut write.commands);
            encoded.map_err(|error| ReplicationError::Encoding(error.into()))?;
            write.count += 1;
            if !S::frees_space(&command) {
                write.admission = Admission::IfSpace;
            }
        }

        let bytes = write.commands.bytes.len();
        if bytes > self.inner.max_command_bytes {
            return Err(ReplicationError::TooLarge { bytes, limit: self.inner.max_command_bytes });
        }
        Ok(write)
    }
}

impl Inner {
    /// Replicates commands as one entry, and retries until the request timeout.
    pub(crate) async fn replicate(
        &self,
        Write { commands, count, admission }: Write,
        key: Option<Vec<u8>>,
    ) -> Result<AnyReplies, ReplicationError> {
        let start = Instant::now();
        let is_mixed = self.state.data_version() < self.version && self.older_members.may_exist();
        let unchecked = is_mixed.then(|| Bytes::copy_from_slice(&commands.bytes));

        let has_key = key.is_some();
        let mut write = lock(&self.session).begin(commands, key);
        if has_key {
            write.expire_keys_through(self.state.keys_expired_through());
        }
        let mut guard = WriteGuard { session: &self.session, write };

        if self.is_stopping.load(Ordering::SeqCst) {
            return Err(ReplicationError::Stopped);
        }

        // The write is in its session by now, so the next ones form a group meanwhile.
        let mut sent_at = start;
        if let Some(commands) = unchecked {
            let checked = Box::pin(self.with_timeout(self.older_members.check(commands))).await;
            checked.ok_or(ReplicationError::TimedOut)??;
            sent_at = Instant::now();
        }

        let mut result = self.send_until_known(&mut guard.write, admission, sent_at).await;
        if let Err(ReplicationError::OutcomeUnknown(unresolved)) = &mut result {
            let cluster = self.running.handle.lineage.cluster;
            *unresolved = lock(&self.session).abandon(&guard.write, count, cluster);
        }

        self.metrics.write_seconds.record(start.elapsed());
        self.metrics.commands.increment(count as u64);
        if result.is_err() {
            self.metrics.failed_commands.increment(count as u64);
        }
        result
    }

    /// Decides the outcome of a write that any node has abandoned. Pass the replies to
    /// [`UnresolvedWrite::resolution`].
    pub(crate) async fn resolve(
        &self,
        unresolved: &UnresolvedWrite,
    ) -> Result<AnyReplies, ReplicationError> {
        if unresolved.cluster() != self.running.handle.lineage.cluster {
            return Err(ReplicationError::OtherCluster);
        }

        let write = lock(&self.session).begin_resolution(unresolved);
        let mut guard = WriteGuard { session: &self.session, write };

        match self.send_until_known(&mut guard.write, Admission::Always, Instant::now()).await {
            Err(ReplicationError::OutcomeUnknown(_)) => {
                Err(ReplicationError::OutcomeUnknown(Some(unresolved.clone())))
            }
            result => result,
        }
    }

    async fn send_until_known(
        &self,
        write: &mut PendingWrite,
        admission: Admission,
        start: Instant,
    ) -> Result<AnyReplies, ReplicationError> {
        let left = self.running.handle.timeout;
        let attempts = self.send_repeatedly(write, admission, start, left);
        let result = self.with_timeout(attempts).await;
        result.unwrap_or(Err(ReplicationError::OutcomeUnknown(None)))
    }

    async fn send_repeatedly(
        &self,
        write: &mut PendingWrite,
        admission: Admission,
        start: Instant,
        mut left: Duration,
    ) -> Result<AnyReplies, ReplicationError> {
        let node = &self.running.handle;
        // A write may be lost without a leader change. The wait doubles, since it may also be slow.
        let mut patience = node.election_timeout * 2;
        loop {
            // Each attempt checks, since any number of writes may be waiting for their turn. A write
            // that may have been applied must still find out.
            if admission == Admission::IfSpace
                && !write.is_in_doubt()
                && let Some(disk_pressure) = node.disk_pressure()
            {
                return Err(ReplicationError::DiskFull { member: disk_pressure.voters[0] });
            }

            // A member may have been rolled back since the last attempt.
            self.check_no_member_is_older(write.version())
                .map_err(|error| give_up(write, error))?;

            let payload = write.payload(*self.state.applied.borrow());
            let response = node.workers.write(FORMAT, payload, patience.min(left)).await;
            let error = match response.map(|(_, outcome)| outcome) {
                Ok(Outcome::Applied(replies)) => return Ok(replies),
                Ok(Outcome::Duplicate(replies)) => {
                    self.metrics.duplicates.increment(1);
                    return Ok(replies);
                }
                Ok(Outcome::ReplyUnavailable) => return Err(ReplicationError::ReplyUnavailable),
                Ok(Outcome::TooManyKeys) => {
                    return Err(give_up(write, ReplicationError::TooManyKeys));
                }
                Ok(Outcome::Expired) if write.is_in_doubt() => {
                    return Err(ReplicationError::Expired);
                }
                // This node was far behind when it sent the write. Now it has caught up.
                Ok(Outcome::Expired) => RequestError::Rejected(RejectReason::TimedOut).into(),
                Err(error) => error,
            };

            let may_succeed = match error {
                CallError::Request(RequestError::Unknown(why)) => {
                    write.set_in_doubt();
                    patience = patience.saturating_mul(2);
                    why != IndeterminateReason::Stopping
                }
                CallError::Request(RequestError::Rejected(RejectReason::TimedOut)) => true,
                _ if error.lacks_leader() || error.is_overload() => {
                    node.wait_for_leader_change().await;
                    true
                }
                _ => false,
            };
            left = node.timeout.saturating_sub(start.elapsed());
            if !may_succeed || left < RETRY_BACKOFF {
                return Err(give_up(write, error.into()));
            }

            tracing::debug!(%error, "retrying a write");
            self.metrics.retries.increment(1);
        }
    }
}

impl<R: Send + 'static> Groups<R> {
    pub(crate) fn new(node: Arc<Inner>) -> Groups<R> {
        Groups { node, waiting: Mutex::default(), turn: Arc::default() }
    }

    /// Replicates a single command, in a group unless it is the only write.
    pub(crate) async fn write(self: &Arc<Self>, write: Write) -> Result<R, ReplicationError> {
        if let Some(reply) = self.join_group(&write.commands, write.admission) {
            // The group's task is dropped if its runtime shuts down.
            match reply.await.unwrap_or(Err(ReplicationError::OutcomeUnknown(None))) {
                // Nothing was sent, and the objection may concern another command of the group.
                Err(ReplicationError::Incompatible { .. }) => {}
                result => return result,
            }
        }

        // Boxed, so that the future of a grouped write stays small.
        let reply = Box::pin(self.node.replicate(write, None)).await?.downcast().pop();
        Ok(reply.expect("there is a reply for each command"))
    }

    /// Adds a command to a group. `None` if the caller should send it by itself: there is nothing to
    /// share an entry with, or its [`Trace`] needs a separate entry.
    fn join_group(
        self: &Arc<Self>,
        command: &Commands,
        admission: Admission,
    ) -> Option<oneshot::Receiver<Result<R, ReplicationError>>> {
        if command.bytes.len() > GROUP_BYTES / 2 || Trace::current().is_some() {
            return None;
        }
        // A runtime with a single thread runs tasks only while its owner blocks on it.
        let current = Handle::try_current().ok();
        let current =
            current.filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let current = current.map(Executor::from);
        let executor = current.as_ref().unwrap_or(&self.node.running.handle.runtime);
        let runtime = executor.tokio().id();
        let (caller, reply) = oneshot::channel();
        let mut waiting = lock(&self.waiting);
        let is_alike =
            |group: &&mut Group<_>| group.runtime == runtime && group.admission == admission;
        let turn = match waiting.iter_mut().rfind(is_alike) {
            Some(group) if group.commands.bytes.len() + command.bytes.len() <= GROUP_BYTES => {
                group.commands.append(command);
                group.callers.push(caller);
                return Some(reply);
            }
            // The new task sends the full group at once.
            Some(_) => None,
            None if lock(&self.node.session).is_idle() && self.turn.try_lock().is_ok() => {
                return None;
            }
            None => Some(Arc::clone(&self.turn)),
        };
        waiting.push_back(Group {
            runtime,
            admission,
            commands: command.clone(),
            callers: vec![caller],
        });
        drop(waiting);
        executor.spawn(GroupTask { groups: Some(Arc::clone(self)), runtime }.run(turn));
        Some(reply)
    }
}

/// Finishes a write in its session, even if the caller is dropped.
struct WriteGuard<'a> {
    session: &'a Mutex<Session>,
    write: PendingWrite,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        lock(self.session).finish(&self.write);
    }
}

/// The duty to send one group. If its runtime shuts down first, the group's callers get an error.
struct GroupTask<R> {
    /// `None` once the task has taken its group.
    groups: Option<Arc<Groups<R>>>,
    runtime: Id,
}

impl<R> GroupTask<R> {
    /// Removes the oldest group of the task's runtime, unless the task has done so before.
    fn take_group(&mut self) -> Option<(Arc<Inner>, Group<R>)> {
        let groups = self.groups.take()?;
        let mut waiting = lock(&groups.waiting);
        let oldest = waiting.iter().position(|group| group.runtime == self.runtime)?;
        Some((Arc::clone(&groups.node), waiting.remove(oldest)?))
    }
}

impl<R: 'static> GroupTask<R> {
    async fn run(mut self, turn: Option<Arc<tokio::sync::Mutex<()>>>) {
        let _turn = match (turn, &self.groups) {
            (Some(turn), Some(groups)) => tokio::select! {
                biased;
                turn = turn.lock_owned() => Some(turn),
                () = async { groups.node.running.handle.sleep(MAX_GROUP_DELAY).await } => None,
            },
            _ => None,
        };
        yield_now().await;

        let (node, group) = self.take_group().expect("there is a group for each task");
        let Group { admission, commands, mut callers, .. } = group;

        let count = callers.len();
        let all_are_gone = async {
            for caller in &mut callers {
                caller.closed().await;
            }
        };
        let result = tokio::select! {
            biased;
            result = node.replicate(Write { commands, count, admission }, None) => result,
            // The task must not keep a dropped node running.
            () = all_are_gone => return,
        };
        drop(node);

        // A caller may be gone.
        match result {
            Ok(replies) => {
                for (caller, reply) in callers.into_iter().zip(replies.downcast()) {
                    let _ = caller.send(Ok(reply));
                }
            }
            Err(error) => {
                for (position, caller) in callers.into_iter().enumerate() {
                    let _ = caller.send(Err(error.for_command(position)));
                }
            }
        }
    }
}

impl<R> Drop for GroupTask<R> {
    fn drop(&mut self) {
        self.take_group();
    }
}

/// The error for a write whose last attempt has failed. An earlier attempt may still be on its way.
fn give_up(write: &PendingWrite, error: ReplicationError) -> ReplicationError {
    if write.is_in_doubt() { ReplicationError::OutcomeUnknown(None) } else { error }
}
