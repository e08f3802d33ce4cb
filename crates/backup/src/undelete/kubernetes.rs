//! Reads the metadata of Kubernetes' objects: their owners, and whether their deletion has begun.
//!
//! Kubernetes often deletes an object in two steps. It first *marks* the object with a
//! `deletionTimestamp`, and deletes the key when its controllers have cleaned up. If a marked version
//! came back, it would be deleted again.

use bytes::Bytes;
use memchr::memmem;
use prost::Message;
use serde_json::Value;

use crate::time::Timestamp;

/// The start of a value in Kubernetes' protobuf encoding. Custom resources are in JSON instead.
const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

/// What matters about an object when it is brought back.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Metadata {
    pub uid: String,
    /// The UIDs in its `ownerReferences`. Kubernetes deletes an object once all its owners are deleted.
    pub owners: Vec<String>,
    /// The object's name, if the object is a namespace.
    pub namespace: Option<String>,
    /// When its deletion was requested, if it was.
    pub marked_at: Option<Timestamp>,
}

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
    #[prost(string, tag = "5")]
    uid: String,
    /// The end of the grace period.
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(uint64, tag = "10")]
    deletion_grace_period_seconds: u64,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
}

#[derive(Message)]
struct OwnerReference {
    #[prost(string, tag = "4")]
    uid: String,
}

#[derive(Message)]
struct Time {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

impl Metadata {
    /// The metadata in a value; `None` if the value is not a Kubernetes object.
    pub(super) fn of(value: &Bytes) -> Option<Metadata> {
        if value.starts_with(PROTOBUF_MAGIC) {
            let Envelope { type_meta, object: Object { metadata } } =
                Envelope::decode(value.slice(PROTOBUF_MAGIC.len()..)).ok()?;
            let end =
                metadata.deletion_timestamp.map(|end| Timestamp(end.seconds.saturating_mul(1000)));
            let is_namespace = type_meta.api_version == "v1" && type_meta.kind == "Namespace";
            return Some(Metadata {
                uid: metadata.uid,
                owners: metadata.owner_references.into_iter().map(|owner| owner.uid).collect(),
                namespace: is_namespace.then_some(metadata.name),
                marked_at: end.map(|end| requested_at(end, metadata.deletion_grace_period_seconds)),
            });
        }

        memmem::find(value, b"\"apiVersion\"")?;
        let object: Value = serde_json::from_slice(value).ok()?;
        let kind = (object["apiVersion"].as_str()?, object["kind"].as_str()?);
        let metadata = &object["metadata"];
        let uid_of = |object: &Value| object["uid"].as_str().unwrap_or_default().to_owned();
        let end = metadata["deletionTimestamp"].as_str().and_then(|end| end.parse().ok());
        let grace_seconds = metadata["deletionGracePeriodSeconds"].as_u64().unwrap_or(0);
        let is_namespace = kind == ("v1", "Namespace");
        Some(Metadata {
            uid: uid_of(metadata),
            owners: metadata["ownerReferences"]
                .as_array()
                .into_iter()
                .flatten()
                .map(uid_of)
                .collect(),
            namespace: if is_namespace {
                metadata["name"].as_str().map(str::to_owned)
            } else {
                None
            },
            marked_at: end.map(|end| requested_at(end, grace_seconds)),
        })
    }
}

impl Mark {
    /// The mark in a value; `None` if the value is not a Kubernetes object, or has none.
    pub(super) fn of(value: &Bytes) -> Option<Mark> {
        // Few versions have a mark, and searching for it is much faster than parsing JSON.
        if !value.starts_with(PROTOBUF_MAGIC) {
            memmem::find(value, b"\"deletionTimestamp\"")?;
        }
        let Metadata { marked_at, namespace, .. } = Metadata::of(value)?;
        Some(Mark { time: marked_at?, namespace })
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
                ..ObjectMeta::default()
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
