//! The service `etcdserverpb.Cluster`.
//!
//! The members are not part of the key-value history, so the headers of all responses have revision
//! 0. In the code, `peer_ur_ls` is the generated name of the protobuf field `peerURLs`.
//!
//! The responses leave out the read replicas. A read replica may be stopped at any time, but etcd's
//! tools expect every listed member to be running.

use std::sync::Arc;

use balsa_kv_service::{Consistency, Error};
use balsa_kv_statemachine::Revision;
use balsa_proto::READ_REPLICAS_METADATA;
use balsa_proto::etcdserverpb::{self as wire, cluster_server::Cluster};
use balsa_raft_core::NodeId;
use balsa_raft_net::MemberStatus;
use tonic::{Request, Response, Status};

use super::{Context, LearnerPolicy};
use crate::{convert, status};

/// Lists and changes the members of the cluster.
pub(crate) struct ClusterHandler {
    context: Arc<Context>,
}

impl ClusterHandler {
    pub(crate) fn new(context: Arc<Context>) -> ClusterHandler {
        ClusterHandler { context }
    }
}

#[tonic::async_trait]
impl Cluster for ClusterHandler {
    async fn member_list(
        &self,
        request: Request<wire::MemberListRequest>,
    ) -> Result<Response<wire::MemberListResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        context.backend.authorize(&[], "").await.map_err(status::from_error)?;
        let consistency = if request.get_ref().linearizable {
            Consistency::Linearizable
        } else {
            Consistency::Serializable
        };
        let members =
            context.backend.cluster().members(consistency).await.map_err(status::from_error)?;
        let members = if request.metadata().contains_key(READ_REPLICAS_METADATA) {
            members.into_iter().map(convert::member).collect()
        } else {
            without_read_replicas(members)
        };
        let header = Some(context.header(Revision::NONE));
        Ok(Response::new(wire::MemberListResponse { header, members }))
    }

    async fn member_add(
        &self,
        request: Request<wire::MemberAddRequest>,
    ) -> Result<Response<wire::MemberAddResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::MemberAddRequest { peer_ur_ls, is_learner } = request.into_inner();

        let cluster = context.backend.cluster();
        let added = if is_learner {
            cluster.member_add_as_learner(peer_ur_ls).await
        } else {
            cluster.member_add(peer_ur_ls).await
        };
        let (member, members) = added.map_err(status::from_error)?;

        Ok(Response::new(wire::MemberAddResponse {
            header: Some(context.header(Revision::NONE)),
            member: Some(convert::member(member)),
            members: without_read_replicas(members),
        }))
    }

    async fn member_remove(
        &self,
        request: Request<wire::MemberRemoveRequest>,
    ) -> Result<Response<wire::MemberRemoveResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let left = context.backend.cluster().member_remove(NodeId(request.get_ref().id)).await;
        let (header, members) = self.header_and_members(left)?;
        Ok(Response::new(wire::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<wire::MemberUpdateRequest>,
    ) -> Result<Response<wire::MemberUpdateResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let wire::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        let updated = context.backend.cluster().member_update(NodeId(id), peer_ur_ls).await;
        let (header, members) = self.header_and_members(updated)?;
        Ok(Response::new(wire::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<wire::MemberPromoteRequest>,
    ) -> Result<Response<wire::MemberPromoteResponse>, Status> {
        let context = self.context.admit(&request, LearnerPolicy::Reject)?;
        let promoted = context.backend.cluster().member_promote(NodeId(request.get_ref().id)).await;
        let (header, members) = self.header_and_members(promoted)?;
        Ok(Response::new(wire::MemberPromoteResponse { header, members }))
    }
}

impl ClusterHandler {
    /// Converts the outcome of a membership change to the header and the member list of its
    /// response.
    fn header_and_members(
        &self,
        outcome: Result<Vec<MemberStatus>, Error>,
    ) -> Result<HeaderAndMembers, Status> {
        let members = outcome.map_err(status::from_error)?;
        let members = without_read_replicas(members);
        Ok((Some(self.context.header(Revision::NONE)), members))
    }
}

type HeaderAndMembers = (Option<wire::ResponseHeader>, Vec<wire::Member>);

fn without_read_replicas(members: Vec<MemberStatus>) -> Vec<wire::Member> {
    members.into_iter().filter(|member| !member.is_read_replica).map(convert::member).collect()
}
