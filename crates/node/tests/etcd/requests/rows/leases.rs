//! Test cases with leases.

use balsa_proto::etcdserverpb::range_request::SortTarget;
use balsa_proto::etcdserverpb::request_op::Request;
use balsa_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use prost::Message;

use super::Row;
use balsa_testkit::process::methods::framed;

/// All test cases of this file.
pub(super) fn rows() -> Vec<Row> {
    let row = |name: &str, method: &str, message: &dyn Encoded| {
        let path = format!("/etcdserverpb.Lease/{method}");
        Row::post(format!("lease: {name}"), &path, framed(0, &message.encoded()))
    };
    let grant = |name, id, ttl| row(name, "LeaseGrant", &LeaseGrantRequest { id, ttl });
    let revoke = |name, id| row(name, "LeaseRevoke", &LeaseRevokeRequest { id });
    let renew = |name, id| row(name, "LeaseKeepAlive", &LeaseKeepAliveRequest { id });
    let time = |name, id, keys| row(name, "LeaseTimeToLive", &LeaseTimeToLiveRequest { id, keys });
    let list = |name| row(name, "LeaseLeases", &LeaseLeasesRequest {});
    let put = |name: &str, put: PutRequest| Row::kv(format!("lease: {name}"), "Put", &put);
    let attached =
        |lease| PutRequest { key: "a".into(), value: "1".into(), lease, ..Default::default() };
    let key = RangeRequest { key: "a".into(), ..Default::default() };
    vec![
        list("list of none"),
        grant("grant", 7, 1000),
        grant("an id that is used", 7, 1000),
        grant("an id that is used, and a TTL that is too long", 7, 9_000_000_001),
        grant("the shortest TTL", 8, 0),
        revoke("revoke the shortest", 8),
        grant("a TTL below zero", 8, -5),
        revoke("revoke it", 8),
        grant("the longest TTL", 8, 9_000_000_000),
        grant("a TTL that is too long", 9, 9_000_000_001),
        grant("an id below zero", -9, 2000),
        revoke("revoke the id below zero", -9),
        list("list of two"),
        put("attach a key", attached(7)),
        put("keep its lease", PutRequest { ignore_lease: true, ..attached(0) }),
        Row::kv("lease: keys only", "Range", &RangeRequest { keys_only: true, ..key.clone() }),
        Row::kv("lease: keys only, in a transaction", "Txn", &{
            let range = Request::RequestRange(RangeRequest { keys_only: true, ..key.clone() });
            TxnRequest { success: vec![RequestOp { request: Some(range) }], ..Default::default() }
        }),
        // To sort by value, etcd 3.7 reads the whole record, which includes the lease.
        Row::kv("lease: keys only, by value", "Range", &{
            RangeRequest { keys_only: true, sort_target: SortTarget::Value.into(), ..key.clone() }
        }),
        time("time without keys", 7, false),
        time("time with keys", 7, true),
        time("time of a missing lease", 99, false),
        time("keys of a missing lease", 99, true),
        time("time of the id 0", 0, true),
        renew("renew", 7),
        renew("renew a missing lease", 99),
        revoke("revoke a missing lease", 99),
        revoke("revoke the id 0", 0),
        revoke("revoke the lease of a key", 7),
        Row::kv("lease: the key is gone", "Range", &key),
        list("list of one"),
        revoke("revoke the longest", 8),
    ]
}

/// Any message.
trait Encoded {
    fn encoded(&self) -> Vec<u8>;
}

impl<M: Message> Encoded for M {
    fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}
