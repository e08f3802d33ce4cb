//! Converts the store's responses to etcd's protobuf messages.
//!
//! Requests are converted by [`balsa_kv_statemachine::codec::requests`].

use balsa_kv_service::Header;
use balsa_kv_statemachine::watch::{Event, EventKind};
use balsa_kv_statemachine::{
    Alarm, DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, ResponseOp, Revision,
    TxnResponse,
};
use balsa_proto::{etcdserverpb as wire, mvccpb};
use balsa_raft_net::MemberStatus;
use wire::response_op::Response;

pub(crate) fn header(header: Header, revision: Revision) -> wire::ResponseHeader {
    wire::ResponseHeader {
        cluster_id: header.cluster,
        member_id: header.member.0,
        revision: revision.0,
        raft_term: header.term.0,
    }
}

pub(crate) fn alarm(alarm: Alarm) -> wire::AlarmMember {
    // Kinds unknown to etcd are passed through.
    wire::AlarmMember { member_id: alarm.member.0, alarm: alarm.kind.0.cast_signed() }
}

pub(crate) fn key_values(kvs: Vec<KeyValue>) -> Vec<mvccpb::KeyValue> {
    kvs.into_iter().map(Into::into).collect()
}

pub(crate) fn range_response(
    response: RangeResponse,
    header: wire::ResponseHeader,
) -> wire::RangeResponse {
    wire::RangeResponse {
        header: Some(header),
        kvs: key_values(response.kvs),
        more: response.more,
        count: response.count,
    }
}

pub(crate) fn put_response(
    response: PutResponse,
    header: wire::ResponseHeader,
) -> wire::PutResponse {
    wire::PutResponse { header: Some(header), prev_kv: response.prev_kv.map(Into::into) }
}

pub(crate) fn delete_range_response(
    response: DeleteRangeResponse,
    header: wire::ResponseHeader,
) -> wire::DeleteRangeResponse {
    wire::DeleteRangeResponse {
        header: Some(header),
        deleted: response.deleted,
        prev_kvs: key_values(response.prev_kvs),
    }
}

pub(crate) fn txn_response(
    response: TxnResponse,
    header: wire::ResponseHeader,
) -> wire::TxnResponse {
    wire::TxnResponse {
        header: Some(header),
        succeeded: response.succeeded,
        responses: response.responses.into_iter().map(response_op).collect(),
    }
}

pub(crate) fn member(member: MemberStatus) -> wire::Member {
    wire::Member {
        id: member.id.0,
        name: member.name,
        // The generated names of the fields `peerURLs` and `clientURLs`.
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

/// The response to one operation of a transaction. Its header has only a revision.
fn response_op(response: ResponseOp) -> wire::ResponseOp {
    let at = |Revision(revision)| wire::ResponseHeader { revision, ..Default::default() };

    let response = match response {
        ResponseOp::Range(response) => {
            let header = at(response.revision);
            Response::ResponseRange(range_response(response, header))
        }
        ResponseOp::Put(response) => {
            let header = at(response.revision);
            Response::ResponsePut(put_response(response, header))
        }
        ResponseOp::DeleteRange(response) => {
            let header = at(response.revision);
            Response::ResponseDeleteRange(delete_range_response(response, header))
        }
        ResponseOp::Txn(response) => {
            let header = at(response.revision);
            Response::ResponseTxn(txn_response(response, header))
        }
    };
    wire::ResponseOp { response: Some(response) }
}

pub(crate) fn event(event: Event) -> mvccpb::Event {
    let kind = match event.kind {
        EventKind::Put => mvccpb::event::EventType::Put,
        EventKind::Delete => mvccpb::event::EventType::Delete,
    };
    mvccpb::Event {
        r#type: kind as i32,
        kv: Some(event.kv.into()),
        prev_kv: event.prev_kv.map(Into::into),
    }
}

#[cfg(test)]
mod tests {
    use balsa_kv_statemachine::LeaseId;
    use balsa_raft_core::{NodeId, Term};

    use super::*;

    fn own_header() -> wire::ResponseHeader {
        header(Header { cluster: 1, member: NodeId(2), term: Term(3) }, Revision(4))
    }

    fn kv() -> KeyValue {
        KeyValue {
            key: "k".into(),
            create_revision: Revision(1),
            mod_revision: Revision(2),
            version: 3,
            value: "v".into(),
            lease: LeaseId(4),
        }
    }

    #[test]
    fn the_header_is_converted() {
        let expected =
            wire::ResponseHeader { cluster_id: 1, member_id: 2, revision: 4, raft_term: 3 };
        assert_eq!(own_header(), expected);
    }

    #[test]
    fn all_fields_of_keys_are_converted() {
        let response =
            RangeResponse { revision: Revision(4), kvs: vec![kv()], more: true, count: 9 };
        let response = range_response(response, own_header());
        let expected = mvccpb::KeyValue {
            key: "k".into(),
            create_revision: 1,
            mod_revision: 2,
            version: 3,
            value: "v".into(),
            lease: 4,
        };
        assert_eq!((response.more, response.count), (true, 9));
        assert_eq!(response.kvs, [expected]);
    }

    #[test]
    fn operations_have_a_header_with_only_the_revision() {
        let inner =
            TxnResponse { revision: Revision::NONE, succeeded: true, responses: Vec::new() };
        let put = PutResponse { revision: Revision(4), prev_kv: Some(kv()) };
        let responses = vec![ResponseOp::Put(put), ResponseOp::Txn(inner)];
        let response = TxnResponse { revision: Revision(4), succeeded: true, responses };
        let response = txn_response(response, own_header());
        assert_eq!(response.header, Some(own_header()));
        let [put, inner] = response.responses.as_slice() else { panic!("two operations") };
        let only = wire::ResponseHeader { revision: 4, ..Default::default() };
        assert!(matches!(
            &put.response,
            Some(Response::ResponsePut(put)) if put.header == Some(only) && put.prev_kv.is_some()
        ));
        // A nested transaction has an empty header.
        assert!(matches!(
            &inner.response,
            Some(Response::ResponseTxn(txn)) if txn.header == Some(Default::default())
        ));
    }
}
