//! Converts etcd's protobuf messages to the client's responses.

use balsa_kv_types::{
    DeleteRangeResponse, Event, EventKind, KeyValue, LeaseId, PutResponse, RangeResponse,
    ResponseOp, Revision, TxnResponse,
};
use balsa_proto::etcdserverpb::response_op::Response;
use balsa_proto::mvccpb::event::EventType;
use balsa_proto::{etcdserverpb as wire, mvccpb};
use balsa_raft_core::{MemberStatus, NodeId};

pub(super) fn revision(header: Option<wire::ResponseHeader>) -> Revision {
    Revision(header.map_or(0, |header| header.revision))
}

pub(super) fn key_value(kv: mvccpb::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        create_revision: Revision(kv.create_revision),
        mod_revision: Revision(kv.mod_revision),
        version: kv.version,
        value: kv.value,
        lease: LeaseId(kv.lease),
    }
}

pub(super) fn range(response: wire::RangeResponse) -> RangeResponse {
    RangeResponse {
        revision: revision(response.header),
        kvs: response.kvs.into_iter().map(key_value).collect(),
        more: response.more,
        count: response.count,
    }
}

pub(super) fn put(response: wire::PutResponse) -> PutResponse {
    PutResponse { revision: revision(response.header), prev_kv: response.prev_kv.map(key_value) }
}

pub(super) fn delete_range(response: wire::DeleteRangeResponse) -> DeleteRangeResponse {
    DeleteRangeResponse {
        revision: revision(response.header),
        deleted: response.deleted,
        prev_kvs: response.prev_kvs.into_iter().map(key_value).collect(),
    }
}

pub(super) fn txn(response: wire::TxnResponse) -> TxnResponse {
    let step = |response| match response {
        Response::ResponseRange(response) => ResponseOp::Range(range(response)),
        Response::ResponsePut(response) => ResponseOp::Put(put(response)),
        Response::ResponseDeleteRange(response) => ResponseOp::DeleteRange(delete_range(response)),
        Response::ResponseTxn(response) => ResponseOp::Txn(txn(response)),
    };
    TxnResponse {
        revision: revision(response.header),
        succeeded: response.succeeded,
        responses: response.responses.into_iter().filter_map(|op| op.response).map(step).collect(),
    }
}

pub(super) fn event(event: mvccpb::Event) -> Event {
    let is_deletion = event.r#type == EventType::Delete as i32;
    Event {
        kind: if is_deletion { EventKind::Delete } else { EventKind::Put },
        kv: key_value(event.kv.unwrap_or_default()),
        prev_kv: event.prev_kv.map(key_value),
    }
}

pub(super) fn member(member: wire::Member) -> MemberStatus {
    MemberStatus {
        id: NodeId(member.id),
        name: member.name,
        // The generated names of the fields `peerURLs` and `clientURLs`.
        peer_urls: member.peer_ur_ls,
        client_urls: member.client_ur_ls,
        is_learner: member.is_learner,
        is_read_replica: false,
    }
}

pub(super) fn members(members: Vec<wire::Member>) -> Vec<MemberStatus> {
    members.into_iter().map(member).collect()
}
