//! Implements the calls of [`balsa_client`] on a node in the same process.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use balsa_client::cluster::Status;
use balsa_client::lease::LeaseTime;
use balsa_client::store::{Admin, BoxFuture, BoxStream, Changes, Store};
use balsa_kv_statemachine::auth::{Access, AuthChange, Permission, RequiredPermission};
use balsa_kv_statemachine::watch::WatchRequest;
use balsa_kv_statemachine::{
    Alarm, CompactRequest, CompactResponse, DeleteRangeRequest, DeleteRangeResponse,
    GrantLeaseRequest, GrantLeaseResponse, HashKv, LeaseId, Operation, PutRequest, PutResponse,
    RangeRequest, RangeResponse, Response, Revision, TxnRequest, TxnResponse,
};
use balsa_raft_core::{MemberStatus, NodeId};
use bytes::Bytes;
use futures_util::{TryFutureExt as _, stream};
use tokio::time::Instant;

use super::changes::LocalChanges;
use super::{Backend, Consistency};
use crate::calls::LeaseRequest;
use crate::error::{Error, from_raft};

/// How often a physical compaction checks whether the history is removed.
const COMPACTION_POLL: Duration = Duration::from_millis(10);

#[async_trait]
impl Store for Backend {
    // An `async fn` would keep one more copy of the request, which makes its future slow to allocate.
    fn range<'a: 'call, 'call>(
        &'a self,
        request: RangeRequest,
        consistency: Consistency,
    ) -> BoxFuture<'call, Result<RangeResponse, Error>> {
        Box::pin(self.serve_range(request, consistency).map_ok(|metered| metered.response))
    }

    async fn put(&self, request: PutRequest) -> Result<PutResponse, Error> {
        Ok(self.serve_put(request).await?.response)
    }

    async fn delete_range(
        &self,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Error> {
        Ok(self.serve_delete_range(request).await?.response)
    }

    async fn txn(
        &self,
        request: TxnRequest,
        consistency: Consistency,
    ) -> Result<TxnResponse, Error> {
        Ok(self.serve_txn(request, consistency).await?.response)
    }

    async fn compact(
        &self,
        revision: Revision,
        is_physical: bool,
    ) -> Result<CompactResponse, Error> {
        let operation = Operation::Compact(CompactRequest { revision });
        let Response::Compact(response) = self.write(operation).await? else {
            unreachable!("the response to a compaction is a compact response")
        };

        while is_physical && !self.inner.reader.view().is_compaction_finished() {
            if self.inner.replica.has_ended() {
                return Err(Error::Stopped);
            }
            self.inner.replica.sleep(COMPACTION_POLL).await;
        }
        Ok(response)
    }

    async fn read_barrier(&self) -> Result<(), Error> {
        Backend::read_barrier(self).await
    }

    async fn wait_until_ready(&self) -> Result<(), Error> {
        Backend::wait_until_ready(self).await
    }

    fn watch(&self, request: WatchRequest) -> Result<Box<dyn Changes>, Error> {
        Ok(Box::new(LocalChanges::new(self, request)?))
    }

    async fn grant_lease(&self, request: GrantLeaseRequest) -> Result<GrantLeaseResponse, Error> {
        self.grant(request).await
    }

    async fn revoke_lease(&self, lease: LeaseId) -> Result<Revision, Error> {
        match self.write(Operation::RevokeLease { lease }).await? {
            Response::RevokeLease { revision } => Ok(revision),
            _ => unreachable!("the response to a revocation is a revoke response"),
        }
    }

    async fn renew_lease(&self, lease: LeaseId, _: Duration) -> Result<Option<Duration>, Error> {
        self.authorize(&[RequiredPermission::LeaseKeys(Access::Write, lease)], "").await?;
        Ok(self.lease_request(LeaseRequest { lease, renews: true }).await?.map(|time| time.ttl))
    }

    async fn lease_time(&self, lease: LeaseId) -> Result<Option<LeaseTime>, Error> {
        self.authorize(&[], "").await?;
        self.lease_request(LeaseRequest { lease, renews: false }).await
    }

    async fn lease_keys(&self, lease: LeaseId) -> Result<Option<Vec<Bytes>>, Error> {
        self.inner.replica.read_index().await.map_err(from_raft)?;
        Ok(self.serve_lease_keys(lease).await?.response)
    }

    async fn leases(&self) -> Result<Vec<LeaseId>, Error> {
        Ok(self.serve_leases().await?.response)
    }

    async fn wait_until_lease_is_missing(&self, lease: LeaseId) {
        loop {
            tokio::time::sleep(self.election_timeout() / 2).await;
            if matches!(self.inner.reader.view().lease(lease), Ok(None)) {
                return;
            }
        }
    }

    fn member(&self) -> Option<&str> {
        self.inner.replica.metrics().member()
    }

    fn now(&self) -> Instant {
        self.inner.environment().now()
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.inner.runtime.spawn(self.inner.stopping.clone().run_until_cancelled_owned(task));
    }

    fn spawn_release(&self, task: BoxFuture<'static, ()>) {
        self.inner.runtime.spawn(self.inner.releases.track_future(task));
    }

    fn has_stopped(&self) -> bool {
        self.inner.stopping.is_cancelled() || self.inner.replica.has_ended()
    }
}

#[async_trait]
impl Admin for Backend {
    async fn login(&self, user: &str, password: &str) -> Result<Arc<dyn Store>, Error> {
        Ok(self.auth().login(user, password).await?.backend)
    }

    async fn add_user(&self, user: &str, password: Option<&str>) -> Result<(), Error> {
        let password_hash = match password {
            Some(password) => Some(self.hash_password(password).await?),
            None => None,
        };
        self.change_auth(AuthChange::AddUser { user: user.to_owned(), password_hash }).await
    }

    async fn change_password(&self, user: &str, password: &str) -> Result<(), Error> {
        let password_hash = self.hash_password(password).await?;
        self.change_auth(AuthChange::ChangePassword { user: user.to_owned(), password_hash }).await
    }

    async fn change_auth(&self, change: AuthChange) -> Result<(), Error> {
        Backend::change_auth(self, change).await
    }

    async fn is_auth_enabled(&self) -> Result<bool, Error> {
        self.read_barrier().await?;
        Ok(self.auth().status().is_enabled)
    }

    async fn users(&self) -> Result<Vec<String>, Error> {
        Ok(self.serve_users().await?.response)
    }

    async fn roles(&self) -> Result<Vec<String>, Error> {
        Ok(self.serve_roles().await?.response)
    }

    async fn roles_of(&self, user: &str) -> Result<Vec<String>, Error> {
        self.serve_roles_of(user).await
    }

    async fn permissions_of(&self, role: &str) -> Result<Vec<Permission>, Error> {
        self.serve_permissions_of(role).await
    }

    async fn members(&self, consistency: Consistency) -> Result<Vec<MemberStatus>, Error> {
        self.cluster().members(consistency).await
    }

    async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<(MemberStatus, Vec<MemberStatus>), Error> {
        if is_learner {
            self.cluster().member_add_as_learner(peer_urls).await
        } else {
            self.cluster().member_add(peer_urls).await
        }
    }

    async fn member_remove(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        self.cluster().member_remove(id).await
    }

    async fn member_promote(&self, id: NodeId) -> Result<Vec<MemberStatus>, Error> {
        self.cluster().member_promote(id).await
    }

    async fn member_update(
        &self,
        id: NodeId,
        peer_urls: Vec<String>,
    ) -> Result<Vec<MemberStatus>, Error> {
        self.cluster().member_update(id, peer_urls).await
    }

    async fn transfer_leadership(&self, to: NodeId) -> Result<(), Error> {
        self.cluster().transfer_leadership(to).await
    }

    async fn member_status(&self) -> Result<Status, Error> {
        // A slow disk may block this.
        let backend = self.clone();
        let status = self.inner.runtime.spawn_blocking(move || backend.maintenance().status());
        let status = status.await.map_err(|_| Error::Stopped)?;
        Ok(Status {
            cluster: status.header.cluster,
            member: status.header.member,
            leader: status.leader,
            term: status.header.term,
            is_learner: status.is_learner(),
            commit: status.commit,
            applied: status.applied,
            revision: status.revision,
            db_bytes: status.db_bytes,
            db_bytes_in_use: status.db_bytes_in_use,
        })
    }

    async fn alarms(&self, consistency: Consistency) -> Result<Vec<Alarm>, Error> {
        self.maintenance().alarms(consistency).await
    }

    async fn raise_alarm(&self, alarm: Alarm) -> Result<(), Error> {
        self.maintenance().raise_alarm(alarm).await
    }

    async fn clear_alarm(&self, alarm: Alarm) -> Result<bool, Error> {
        self.maintenance().clear_alarm(alarm).await
    }

    async fn defragment(&self) -> Result<(), Error> {
        self.maintenance().defragment().await
    }

    async fn hash_kv(&self, revision: Revision) -> Result<HashKv, Error> {
        self.maintenance().hash_kv(revision).await
    }

    async fn backup(&self) -> Result<BoxStream<'static, Result<Bytes, Error>>, Error> {
        let backup = self.maintenance().backup().await?;
        Ok(Box::pin(stream::try_unfold(backup, |mut backup| async {
            Ok(backup.next().await?.map(|chunk| (chunk, backup)))
        })))
    }
}
