//! Recognizes the objects that Kubernetes has begun to delete.
//!
//! Kubernetes often deletes an object in two steps. It first *marks* the object with a
//! `deletionTimestamp`, and deletes the key when its controllers have cleaned up. If a marked version
//! came back, it would be deleted again.

use bytes::Bytes;
use memchr::memmem;
use prost::Message;

use crate::time::Timestamp;

/// The start of a value in Kubernetes' protobuf encoding. Custom resources are in JSON instead.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// The mark on an object whose deletion has begun.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mark {
    /// When the deletion was requested.
    pub time: Timestamp,
    /// The object's name, if the object is a namespace.
    pub namespace: Option<String>,
}

/// `runtime.Unknown`.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(message, required, tag = "2")]
    object: Object,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message)]
struct Object {
    #[prost(message, required, tag = "1")]
    metadata: ObjectMeta,
}

#[derive(Message)]
struct ObjectMeta {
    #[prost(string, tag = "1")]
    name: String,
    /// The end of the grace period.
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(uint64, tag = "10")]
    deletion_grace_period_seconds: u64,
}

#[derive(Message)]
struct Time {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

impl Mark {
    /// The mark in a value; `None` if the value is not a Kubernetes object, or has none.
    pub(super) fn of(value: &Bytes) -> Option<Mark> {
        if value.starts_with(PROTOBUF_MAGIC) {
            let Envelope { type_meta, object: Object { metadata } } =
                Envelope::decode(value.slice(PROTOBUF_MAGIC.len()..)).ok()?;
            let end = Timestamp(metadata.deletion_timestamp?.seconds.saturating_mul(1000));
            let is_namespace = type_meta.api_version == "v1" && type_meta.kind == "Namespace";
            return Some(Mark {
                time: requested_at(end, metadata.deletion_grace_period_seconds),
                namespace: is_namespace.then_some(metadata.name),
            });
        }

        memmem::find(value, b"\"deletionTimestamp\"")?;
        let object: serde_json::Value = serde_json::from_slice(value).ok()?;
        let kind = (object["apiVersion"].as_str()?, object["kind"].as_str()?);
        let metadata = &object["metadata"];
        let end = metadata["deletionTimestamp"].as_str()?.parse().ok()?;
        let name = metadata["name"].as_str().filter(|_| kind == ("v1", "Namespace"));
        Some(Mark {
            time: requested_at(end, metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0)),
            namespace: name.map(str::to_owned),
        })
    }
}

fn requested_at(end: Timestamp, grace_seconds: u64) -> Timestamp {
    Timestamp(end.0.saturating_sub(grace_seconds.saturating_mul(1000)))
}

/// The namespace of an object, if it has one. The key of such an object ends in `/NAMESPACE/NAME`.
pub(super) fn namespace_of(key: &[u8]) -> Option<&[u8]> {
    key.rsplit(|byte| *byte == b'/').nth(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_found_in_both_encodings_and_nowhere_else() {
        let protobuf = |kind: &str, seconds: Option<u64>| {
            let type_meta = TypeMeta { api_version: "v1".to_owned(), kind: kind.to_owned() };
            let metadata = ObjectMeta {
                name: "shop".to_owned(),
                deletion_timestamp: seconds.map(|seconds| Time { seconds }),
                deletion_grace_period_seconds: 30,
            };
            let envelope = Envelope { type_meta, object: Object { metadata } };
            Mark::of(&[PROTOBUF_MAGIC, &envelope.encode_to_vec()].concat().into())
        };
        let time = Timestamp(70_000);
        let namespace = Some("shop".to_owned());
        assert_eq!(protobuf("Namespace", Some(100)), Some(Mark { time, namespace }));
        assert_eq!(protobuf("Pod", Some(100)), Some(Mark { time, namespace: None }));
        assert_eq!(protobuf("Pod", None), None);

        let json = r#"{"apiVersion":"a/v1","kind":"Namespace","metadata":{"name":"shop",
            "deletionTimestamp":"1970-01-01T00:01:40Z","deletionGracePeriodSeconds":30}}"#;
        assert_eq!(Mark::of(&json.into()), Some(Mark { time, namespace: None }));
        for other in ["", "k8s\0\x7f", "\"deletionTimestamp\"", &json.replace("metadata", "spec")] {
            assert_eq!(Mark::of(&other.to_owned().into()), None, "{other}");
        }
    }
}
