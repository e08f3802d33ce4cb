//! The path of every write, from its admission to its response.
//!
//! ```text
//!   put ─▶ serve_write ─────────────────────────────▶ ReplicaHandle::write ─▶ WorkerHandle::write
//!          authorizes and measures it, waits for      retries while there
//!          memory, checks alarms and disk space       is no leader
//! ```

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use balsa_kv_statemachine::limits::CHANGED_ROW_OVERHEAD;
use balsa_kv_statemachine::standby::StandbyError;
use balsa_kv_statemachine::{KvError, KvView, Operation, Reply, Response, codec, cost_bytes};
use balsa_memory_budget::{Meter, Permit, SMALL_BYTES};
use balsa_panics::lock;
use balsa_raft_core::NodeId;
use bytes::Bytes;
use tokio::time::Instant;

use super::audit::PendingWrite;
use super::{Backend, MeteredResponse};
use crate::error::{Error, from_raft};
use crate::pacer::{INQUIRY_INTERVAL, Write};
use crate::space::deletes::{Admission, DeleteGuard};
use crate::space::quota::QuotaGuard;

/// The memory that each step of a write takes while it is applied, in bytes.
const STEP_BYTES: u64 = 3 * CHANGED_ROW_OVERHEAD;
/// How long reading a large response may take after its write is applied, including the wait for
/// memory. The limit exists because the response's view pins old data on disk.
const DEFERRED_READ_TIMEOUT: Duration = Duration::from_secs(60);

impl Backend {
    pub(crate) async fn write(&self, operation: Operation) -> Result<Response, Error> {
        Ok(self.serve_write(operation).await?.response)
    }

    /// Replicates a write, once there is memory for it.
    pub(super) async fn serve_write(
        &self,
        operation: Operation,
    ) -> Result<MeteredResponse<Response>, Error> {
        let mut audit = self.authorize_write(&operation).await?;
        let admitted = self.in_queue(pin!(self.admit_write(&operation))).await;
        if let (Some(audit), Err(error)) = (&mut audit, &admitted) {
            audit.reject(error);
        }
        self.replicate(&operation, admitted?, audit).await
    }

    /// Runs the checks that precede the proposal of an authorized write, and waits until there is
    /// memory for the write.
    pub(super) async fn admit_write(&self, operation: &Operation) -> Result<AdmittedWrite, Error> {
        // If disk space is tight, catch up before measuring a bulk delete. A lagging member would
        // miss the newest keys and underestimate the cost.
        if operation.deletes_in_bulk() && !lock(&self.inner.space.deletes).is_ample() {
            Box::pin(self.inner.replica.read_index()).await.map_err(from_raft)?;
        }

        let rewritten_bytes = self.measure(operation).await?;
        let payload = codec::encode_as(&self.identity.caller, operation);
        // Standby commands are exempt from the size limit. A replayed revision cannot be split, and
        // may contain the deletion of many keys.
        let is_standby_command = matches!(operation, Operation::Standby(_));
        if payload.len() > self.inner.limits.request_bytes && !is_standby_command {
            return Err(Error::TooLarge);
        }

        let put_bytes = cost_bytes(operation) + rewritten_bytes;

        // Wait for disk space here, and for the quota below, before taking a memory permit. Other
        // writes may need that memory in the meantime.
        let mut delete = None;
        if operation.deletes() && !self.inner.has_room_for_any_delete() {
            delete = Some(Box::pin(self.admit_delete(operation)).await?);
        }

        // Charge rewritten values to the permit too. With `ignore_value`, a small entry can write a
        // lot of data, which shows in the free disk space only once it is applied. Limiting the
        // bytes in flight therefore also protects the disk.
        let bytes = payload.len() as u64 + rewritten_bytes + operation.steps() * STEP_BYTES;
        let requested_at = Instant::now();
        let turn = async {
            let quota = if put_bytes > 0 { self.inner.admit_put(put_bytes).await? } else { None };
            Ok((quota, self.accounts.proposals.acquire(bytes.max(SMALL_BYTES)).await))
        };
        // The waits for the quota and for memory need a timeout. They end only when earlier writes
        // are applied, and the state machine may be stalled.
        let timeout = async { self.inner.replica.sleep(self.inner.replica.timeout).await };
        let (quota, in_flight) = tokio::select! {
            biased;
            turn = turn => turn.map_err(|error| self.inner.explain_no_space(error))?,
            () = timeout => return Err(Error::TimedOut),
        };

        if put_bytes > 0 && self.inner.replica.disk_pressure().is_some() {
            return Err(KvError::NoSpace.into());
        }

        self.admit(operation).map_err(|error| self.inner.explain_no_space(error))?;
        Ok(AdmittedWrite { payload, requested_at, in_flight, quota, delete })
    }

    pub(super) async fn replicate(
        &self,
        operation: &Operation,
        admitted: AdmittedWrite,
        mut audit: Option<Box<PendingWrite>>,
    ) -> Result<MeteredResponse<Response>, Error> {
        let AdmittedWrite { payload, requested_at, in_flight, quota, delete } = admitted;
        if let Some(audit) = &mut audit {
            audit.propose();
        }
        let bytes = in_flight.amount();
        let proposed_at = Instant::now();
        let written =
            self.inner.replica.write(codec::FORMAT, payload, Some(Arc::new((in_flight, delete))));
        let result = self.for_quorum(pin!(written)).await.map_err(from_raft);
        drop(quota);
        self.pace(Write { bytes, requested_at, proposed_at, ended_at: Instant::now() });

        if let Some(audit) = audit {
            Box::pin(audit.finish(self, &result)).await;
        }
        let Reply { outcome, took, view, .. } = result?;
        self.exclude_from_quorum(took);

        match outcome.map_err(|error| self.inner.explain_no_space(error.into()))? {
            Response::Deferred(outline) => {
                let view = view.expect("a deferred response comes with a view");
                let deferred = Box::pin(self.read_deferred(&view, operation, *outline)).await?;
                Ok(MeteredResponse { took: took + deferred.took, ..deferred })
            }
            response => {
                // The keys in this response are small, but a transaction with many steps can still
                // make it large. The response already exists, so charge it without waiting.
                let bytes = response.memory_bytes() * self.copies;
                let mut memory = Permit::default();
                if bytes > SMALL_BYTES {
                    memory = self.accounts.responses.empty_permit();
                    memory.force_resize(bytes);
                }
                Ok(MeteredResponse { response, memory, took })
            }
        }
    }

    /// Tells the pacer about a client's write, and carries out its decision.
    fn pace(&self, write: Write) {
        // The node's own jobs have no identity, and are no reason to slow a client down.
        let Some(identity) = self.accounts.proposals.identity() else { return };
        let Some(decision) = lock(&self.inner.pacer).record(identity, write) else { return };
        self.inner.pools.proposals.set_ceiling(decision.ceiling);

        if decision.asks_peers {
            let replica = &self.inner.replica;
            let membership = replica.status().membership;
            let is_other_voter = |id: &NodeId| *id != replica.member && membership.is_voter(*id);
            for voter in membership.members.keys().copied().filter(is_other_voter) {
                let inner = Arc::clone(&self.inner);
                self.inner.runtime.spawn(async move {
                    // A member that does not respond is asked again soon.
                    if let Ok(writers) = inner.peers().fetch_writers(voter, INQUIRY_INTERVAL).await
                    {
                        lock(&inner.pacer).add_peer_writers(writers, Instant::now());
                    }
                });
            }
        }
    }

    /// Reads the large response to a write that has been applied, once there is memory for it.
    async fn read_deferred(
        &self,
        view: &KvView,
        operation: &Operation,
        outline: Response,
    ) -> Result<MeteredResponse<Response>, Error> {
        let revision = outline.revision().expect("the response to a write has a revision");
        let operation = operation.clone();
        let read = move |view: &KvView, meter: &mut Meter| {
            Ok(view.read_deferred(&operation, &outline, meter)?)
        };

        let result = tokio::select! {
            biased;
            result = self.scan_view(Some(view), 0, read) => result,
            () = self.inner.replica.sleep(DEFERRED_READ_TIMEOUT) => Err(Error::TimedOut),
        };

        result.map_err(|error| match error {
            Error::ReadTooLarge { .. } | Error::Request(KvError::TooLarge) => {
                Error::ResponseTooLarge { revision }
            }
            error => error,
        })
    }

    /// Rejects a write if it costs too much or its response would be too large. Returns the total
    /// size in bytes of the existing values that its `ignore_value` puts write again.
    ///
    /// Checking before the write is proposed spares every replica from reading all its keys just to
    /// reject it.
    async fn measure(&self, operation: &Operation) -> Result<u64, Error> {
        if !self.inner.reader.must_measure(operation) {
            return Ok(0);
        }

        let operation = operation.clone();
        let limit = self.accounts.responses.largest() / self.copies;
        let measure = move |view: &KvView, _: &mut Meter| Ok(view.measure(&operation, limit)?);
        Ok(Box::pin(self.scan(measure)).await?.response)
    }

    /// Admits a delete if the members have enough disk space to record it in the history. To
    /// compute that space, this reads the keys to be deleted.
    ///
    /// If the delete does not fit only because of other deletes in flight, this waits for them to
    /// finish and checks again.
    async fn admit_delete(&self, operation: &Operation) -> Result<DeleteGuard, Error> {
        let budget = || lock(&self.inner.space.deletes);
        let limit = budget().limit_bytes(operation);
        let measured = operation.clone();
        let measure = move |view: &KvView, _: &mut Meter| Ok(view.deletion_bytes(&measured, limit));
        let bytes = self.scan(measure).await?.response;
        // The scan has stopped early, so the real size is unknown.
        if bytes > limit {
            return Err(KvError::TooLarge.into());
        }

        // Other deletes may have used up `limit` while the scan was waiting for its turn.
        let guard = DeleteGuard::default();
        let mut reports = self.inner.replica.space_reports();
        let mut timeout = pin!(self.inner.replica.sleep(self.inner.replica.timeout));
        loop {
            match budget().admit(operation, bytes, &guard) {
                Admission::Admitted => return Ok(guard),
                Admission::TooLarge => break,
                Admission::Wait => {}
            }
            tokio::select! {
                biased;
                () = &mut timeout => break,
                Ok(()) = reports.changed() => {}
            }
        }
        Err(KvError::TooLarge.into())
    }

    /// Rejects a write if some member could not apply it, an alarm blocks it, or the cluster is a
    /// standby.
    pub(super) fn admit(&self, operation: &Operation) -> Result<(), Error> {
        self.check_format_version(operation.format_version())?;
        // The state machine checks the alarms too, but only after the write is in the log.
        self.inner.reader.alarms().permit(operation)?;
        if !operation.is_allowed_on_standby() && self.inner.reader.is_standby() {
            return Err(KvError::from(StandbyError::ReadOnly).into());
        }
        Ok(())
    }
}

/// A write that may be proposed.
pub(super) struct AdmittedWrite {
    payload: Bytes,
    /// When the write began to wait for its turn.
    requested_at: Instant,
    /// The memory permit that the write holds while Raft replicates and applies it.
    in_flight: Permit,
    quota: Option<QuotaGuard>,
    delete: Option<DeleteGuard>,
}
