//! What a [`Backend`] reports to the audit log.
//!
//! A read or a denied request is reported when its permissions are checked. An allowed write is
//! reported when it ends, because only then is it known which branch of a transaction has run, and
//! which revision it has created:
//!
//! ```text
//!   allowed ─────────▶ proposed ─────────▶ applied ─▶ Executed, Failed, or denied after all
//!      └─▶ Failed         └─▶ Unknown
//! ```

use std::sync::Arc;

use balsa_kv_statemachine::auth::{AuthChange, AuthError, RequiredPermission};
use balsa_kv_statemachine::standby::StandbyCommand;
use balsa_kv_statemachine::{
    KeyRange, KvView, LeaseId, Operation, PutRequest, Reply, RequestOp, Response, ResponseOp,
    Revision, TxnRequest, TxnResponse, storage_error,
};
use balsa_memory_budget::Meter;
use bytes::Bytes;

use super::Backend;
use crate::error::Error;

/// How many keys of a revoked lease are reported, and the total size at which the list ends.
const MAX_REVOKED_KEYS: usize = 1000;
const MAX_REVOKED_BYTES: usize = 256 << 10;

/// Records which of a client's requests were allowed or denied, and what its writes have done.
pub trait Auditor: Send + Sync {
    /// Records one check. `detail` describes a request that is not about keys, or is empty.
    ///
    /// An `error` that is no [denial](is_denial) means that the check has not come to a decision.
    fn record(&self, needs: &[RequiredPermission], detail: &str, error: Option<&Error>);

    /// Records a write that was allowed. Its check is not passed to [`Auditor::record`].
    fn record_write(&self, write: &WriteRecord);

    /// Marks the call as allowed. The audit log uses this only for a call that involves no
    /// permission check.
    fn allow(&self);
}

/// Whether an error says that the caller lacks valid credentials or a permission.
pub fn is_denial(error: &Error) -> bool {
    use AuthError::{
        EmptyUser, InvalidToken, LoginFailed, NoPassword, OldRevision, PermissionDenied,
    };
    matches!(
        error.auth(),
        Some(EmptyUser | InvalidToken | LoginFailed | NoPassword | OldRevision | PermissionDenied)
    )
}

/// A write that was allowed, and how it has ended. It contains no values.
#[derive(Clone, Debug, Default)]
pub struct WriteRecord {
    /// The permissions that were checked.
    pub needs: Vec<RequiredPermission>,
    /// Describes a write that is not about keys, or is empty.
    pub detail: String,
    /// Whether the write has taken effect.
    pub outcome: WriteOutcome,
    /// Why the write was not executed, or why that is unknown. `None` if it was executed, or its
    /// call was cancelled.
    pub error: Option<Error>,
    /// The operations that were executed, in order. If the outcome is unknown, these are the
    /// operations of all branches.
    pub steps: Vec<WriteStep>,
    /// Whether `steps` may lack some keys of a revoked lease.
    pub is_truncated: bool,
    /// The revision that the write has created, if it has changed any key.
    pub revision: Option<Revision>,
}

/// Whether a write has taken effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write was applied.
    Executed,
    /// The write has changed nothing, and never will.
    #[default]
    Failed,
    /// The write may have been applied, or may still be.
    Unknown,
}

/// One operation of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteStep {
    /// A read inside a transaction.
    Range(KeyRange),
    /// A put of this key, with its lease or [`LeaseId::NONE`].
    Put(Bytes, LeaseId),
    /// A delete, with the number of deleted keys if that is known.
    Delete(KeyRange, Option<i64>),
    /// A lease's revocation. A delete follows for each of the lease's keys.
    RevokeLease(LeaseId),
}

/// An allowed write in progress. It is reported when this is dropped, so that a client cannot hide
/// a write by cancelling its call.
pub(super) struct PendingWrite {
    auditor: Arc<dyn Auditor>,
    operation: Operation,
    record: WriteRecord,
}

impl PendingWrite {
    pub(super) fn new(
        auditor: Arc<dyn Auditor>,
        operation: Operation,
        needs: Vec<RequiredPermission>,
    ) -> PendingWrite {
        let record = WriteRecord { needs, detail: detail(&operation), ..WriteRecord::default() };
        PendingWrite { auditor, operation, record }
    }

    /// Notes why the write will not be proposed.
    pub(super) fn reject(&mut self, error: &Error) {
        self.record.error = Some(error.clone());
    }

    /// Notes that the write may take effect from now on.
    pub(super) fn propose(&mut self) {
        self.record.outcome = WriteOutcome::Unknown;
    }

    /// Reports the write with the result of its proposal.
    pub(super) async fn finish(mut self, backend: &Backend, result: &Result<Reply, Error>) {
        match result {
            Ok(Reply { outcome: Ok(response), has_new_revision, .. }) => {
                self.record.outcome = WriteOutcome::Executed;
                self.record.steps = steps(&self.operation, Some(response));
                self.record.revision = response.revision().filter(|_| *has_new_revision);
            }
            Ok(Reply { outcome: Err(error), .. }) => {
                self.record.outcome = WriteOutcome::Failed;
                self.record.error = Some(Error::from(*error));
            }
            Err(error) => {
                if !error.is_outcome_unknown() {
                    self.record.outcome = WriteOutcome::Failed;
                }
                self.record.error = Some(error.clone());
            }
        }

        // Neither the request nor the response of a revocation names the keys.
        if let (Operation::RevokeLease { .. }, Some(revision)) =
            (&self.operation, self.record.revision)
        {
            self.record.is_truncated = true;
            let read = move |view: &KvView, _: &mut Meter| revoked_keys(view, revision);
            if let Ok(read) = backend.scan(read).await {
                let (keys, is_complete) = read.response;
                let delete = |key| WriteStep::Delete(KeyRange::single(key), Some(1));
                self.record.steps.extend(keys.into_iter().map(delete));
                self.record.is_truncated = !is_complete;
            }
        }
    }

    /// The error with which the state machine has denied the write. That happens if the user has
    /// lost a permission since the check on this node.
    fn denial(&self) -> Option<&Error> {
        // A new user without a name gets the same error as a caller without one.
        let adds_nameless_user = matches!(
            &self.operation,
            Operation::Auth(AuthChange::AddUser { user, .. }) if user.is_empty()
        );
        let error = self.record.error.as_ref().filter(|error| is_denial(error))?;
        (!adds_nameless_user || error.auth() != Some(AuthError::EmptyUser)).then_some(error)
    }
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        if let Some(denial) = self.denial() {
            self.auditor.record(&self.record.needs, &self.record.detail, Some(denial));
            return;
        }

        if self.record.outcome == WriteOutcome::Unknown {
            self.record.steps = steps(&self.operation, None);
        }
        self.auditor.record_write(&self.record);
    }
}

/// Describes an operation for the audit log. Its keys are logged separately.
pub(super) fn detail(operation: &Operation) -> String {
    match operation {
        Operation::Auth(change) => change.to_string(),
        Operation::Compact(request) => format!("compact to revision {}", request.revision),
        Operation::GrantLease(request) => format!("grant lease {:x}", request.lease),
        Operation::Standby(command) => match command.as_ref() {
            StandbyCommand::Promote(revision) => format!("promote at revision {revision}"),
            StandbyCommand::ForcePromote { .. } => "promote by force".to_owned(),
            _ => String::new(),
        },
        Operation::Alarm(request) => {
            format!(
                "{:?} {} of member {:x}",
                request.action, request.alarm.kind, request.alarm.member
            )
        }
        _ => String::new(),
    }
}

/// The steps that have run according to `response`. Without a response, all steps that may run.
fn steps(operation: &Operation, response: Option<&Response>) -> Vec<WriteStep> {
    match (operation, response) {
        (_, Some(Response::Deferred(outline))) => steps(operation, Some(outline)),
        (Operation::Put(request), _) => vec![put(request)],
        (Operation::DeleteRange(request), Some(Response::DeleteRange(response))) => {
            vec![WriteStep::Delete(request.range.clone(), Some(response.deleted))]
        }
        (Operation::DeleteRange(request), _) => {
            vec![WriteStep::Delete(request.range.clone(), None)]
        }
        (Operation::Txn(request), Some(Response::Txn(response))) => {
            txn_steps(request, Some(response))
        }
        (Operation::Txn(request), _) => txn_steps(request, None),
        (Operation::RevokeLease { lease }, _) => vec![WriteStep::RevokeLease(*lease)],
        _ => Vec::new(),
    }
}

fn txn_steps(request: &TxnRequest, response: Option<&TxnResponse>) -> Vec<WriteStep> {
    let branches: &[&Vec<RequestOp>] = match response {
        Some(response) if response.succeeded => &[&request.success],
        Some(_) => &[&request.failure],
        None => &[&request.success, &request.failure],
    };

    let mut steps = Vec::new();
    for (index, step) in branches.iter().copied().flatten().enumerate() {
        match (step, response.and_then(|response| response.responses.get(index))) {
            (RequestOp::Range(read), _) => steps.push(WriteStep::Range(read.range.clone())),
            (RequestOp::Put(request), _) => steps.push(put(request)),
            (RequestOp::DeleteRange(request), Some(ResponseOp::DeleteRange(response))) => {
                steps.push(WriteStep::Delete(request.range.clone(), Some(response.deleted)));
            }
            (RequestOp::DeleteRange(request), _) => {
                steps.push(WriteStep::Delete(request.range.clone(), None));
            }
            (RequestOp::Txn(nested), Some(ResponseOp::Txn(response))) => {
                steps.extend(txn_steps(nested, Some(response)));
            }
            (RequestOp::Txn(nested), _) => steps.extend(txn_steps(nested, None)),
        }
    }
    steps
}

fn put(request: &PutRequest) -> WriteStep {
    WriteStep::Put(request.key.clone(), request.lease)
}

/// The first keys that a revocation has deleted, and whether these are all of them.
fn revoked_keys(view: &KvView, revision: Revision) -> Result<(Vec<Bytes>, bool), Error> {
    let mut keys = Vec::new();
    let mut bytes = 0;
    for key in view.changed_keys(revision.0) {
        if keys.len() == MAX_REVOKED_KEYS || bytes >= MAX_REVOKED_BYTES {
            return Ok((keys, false));
        }
        let key = key.map_err(storage_error)?;
        bytes += key.len();
        keys.push(key);
    }

    // A compaction may have removed some of the changes already.
    Ok((keys, view.compact_revision() < revision.0))
}
