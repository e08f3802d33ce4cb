//! Executes the commands in the log.
//!
//! [`Executor::execute`] authorizes a command, checks the alarms, and dispatches to [`txn`],
//! [`leases`], [`compaction`] or [`standby`]. These write through a [`Writer`], which buffers rows
//! until they are committed. [`measure`] estimates the cost of a write before it is proposed, and
//! [`response`] reads the keys that it returns.
//!
//! Every replica must reach the same result, so execution depends only on the command and the
//! state: never on a clock, on randomness, or on this replica's role.

pub(crate) mod compaction;
pub(crate) mod leases;
pub(crate) mod measure;
pub(crate) mod response;
pub(crate) mod standby;
pub(crate) mod txn;
pub(crate) mod writer;

use balsa_raft_core::{NodeId, SnapshotMeta};
use balsa_raft_storage::StorageError;

use crate::exec::compaction::{bump_revision, compact};
use crate::exec::response::ResponseReads;
use crate::exec::writer::Writer;
use crate::state::meta;
use crate::types::alarm::{Alarm, AlarmAction, AlarmRequest, AlarmSource};
use crate::types::auth::{AuthError, AuthEvent, Caller, reject_if};
use crate::types::check::{check_delete_range, check_put, check_txn};
use crate::types::error::{ExecError, KvError};
use crate::types::ids::Revision;
use crate::types::permissions::needs;
use crate::types::request::{MemberAttributes, Operation};
use crate::types::response::{CompactResponse, Response};
use crate::types::standby::StandbyError;

/// Executes the command in one log entry.
pub(crate) struct Executor<'a> {
    /// The entry's position, and the membership as of that entry.
    pub applied: &'a SnapshotMeta,
    /// Reports logins to the node.
    pub report: &'a dyn Fn(AuthEvent<'_>),
}

impl Executor<'_> {
    /// Executes one command. The inner result is the reply to the client. The outer error is a
    /// storage failure.
    pub(crate) fn execute(
        &self,
        writer: &mut Writer,
        caller: &Caller,
        operation: Operation,
        reads: ResponseReads,
    ) -> Result<Result<Response, KvError>, StorageError> {
        // Raise the store's format version even if the command is rejected below. The command is in
        // the log either way, and an older release could not decode it.
        meta::raise_format(&mut writer.overlay, operation.format_version())?;
        let outcome = match self.perform(writer, caller, operation, reads) {
            Ok(response) => Ok(response),
            Err(ExecError::Request(error)) => Err(error),
            Err(ExecError::Storage(error)) => return Err(error),
        };
        writer.finish();
        Ok(outcome)
    }

    fn perform(
        &self,
        writer: &mut Writer,
        caller: &Caller,
        operation: Operation,
        reads: ResponseReads,
    ) -> Result<Response, ExecError> {
        // The proposing node has already authorized the request, but permissions may have changed
        // since. The check at apply time is the one that counts.
        if writer.auth.restricts(caller) {
            writer.auth.authorize(&writer.overlay, caller, &needs(&operation))?;
        }
        writer.alarms.permit(&operation)?;
        if writer.standby.is_some() && !operation.is_allowed_on_standby() {
            return Err(StandbyError::ReadOnly.into());
        }

        let at = self.applied.position;
        match operation {
            Operation::Put(request) => {
                check_put(&request)?;
                txn::put(writer, &request, reads)
            }
            Operation::DeleteRange(request) => {
                check_delete_range(&request)?;
                txn::delete_range(writer, &request, reads)
            }
            Operation::Txn(request) => {
                check_txn(&request, u64::MAX)?;
                txn::txn(writer, &request, reads)
            }
            Operation::Compact(request) => {
                compact(writer, request.revision.0)?;
                Ok(Response::Compact(CompactResponse { revision: Revision(writer.revision) }))
            }
            Operation::BumpRevision { to } => {
                bump_revision(writer, to)?;
                standby::mark_diverged(writer, "its revision was bumped");
                Ok(Response::Compact(CompactResponse { revision: Revision(writer.revision) }))
            }
            Operation::SetMemberAttributes { member, attributes } => {
                self.set_member(writer, member, &attributes)?;
                Ok(Response::MemberAttributes)
            }
            Operation::Alarm(request) => {
                let AlarmRequest { action, alarm, source } = request;

                // Reject the alarm of a member that was removed after proposing it. That member
                // could never clear the alarm.
                if action == AlarmAction::Raise
                    && source == AlarmSource::Member
                    && self.applied.membership.removed.contains(&alarm.member)
                {
                    return Err(KvError::MemberNotFound.into());
                }

                Ok(Response::Alarm(writer.change_alarm(request)))
            }
            Operation::GrantLease(request) => leases::grant(writer, &request, at.index),
            Operation::RevokeLease { lease } => leases::revoke(writer, lease),
            Operation::RenewLease { lease, granted_at } => {
                leases::renew(writer, lease, granted_at, at.index)
            }
            Operation::LeaseTime(request) => Ok(leases::pass_time(writer, &request, at.term)?),
            Operation::Auth(change) => {
                writer.auth.change(&mut writer.overlay, change)?;
                Ok(Response::Auth)
            }
            Operation::Login { token_hash } => {
                reject_if(!writer.auth.status().is_enabled, AuthError::NotEnabled)?;
                let index = at.index;
                let token_hash = &token_hash[..];
                (self.report)(AuthEvent::Login { index, caller, token_hash });
                Ok(Response::Login(index))
            }
            Operation::Standby(command) => standby::execute(writer, *command, at.index),
        }
    }

    /// Removes the alarms of nodes that have left the cluster. Such a node cannot clear its own
    /// alarms.
    pub(crate) fn remove_alarms_of_former_members(&self, writer: &mut Writer) {
        let members = &self.applied.membership.members;
        let gone = |(alarm, _): &(Alarm, _)| !members.contains_key(&alarm.member);
        for (alarm, source) in writer.alarms.clone().iter().filter(gone) {
            let action = AlarmAction::Clear;
            if source == AlarmSource::Member {
                writer.alarms.change(AlarmRequest { action, alarm, source });
                meta::write_alarm(&mut writer.overlay, alarm, None);
            }
        }
    }

    fn set_member(
        &self,
        writer: &mut Writer,
        member: NodeId,
        attributes: &MemberAttributes,
    ) -> Result<(), KvError> {
        // A replica that started empty knows no members until the first membership entry.
        // Attributes set before that entry belong to initial members, and must be stored here too,
        // or the replicas would diverge.
        let known = &self.applied.membership.members;
        if !known.is_empty() && !known.contains_key(&member) {
            return Err(KvError::MemberNotFound);
        }
        meta::write_member(&mut writer.overlay, member, attributes);
        Ok(())
    }
}
