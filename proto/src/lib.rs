//! Generated protobuf types: the etcd v3 API, the protocol between nodes, and the commands in the
//! log.
//!
//! The modules correspond to the packages of the `.proto` files in this crate's directory. With the
//! feature `grpc` they also contain the clients and servers of the services. All `bytes` fields are
//! [`bytes::Bytes`].
//!
//! Two parts are written by hand, for the services between nodes: the checksum of each message,
//! [`checksummed`], and a message with a limit on its entries, [`append`].
//!
//! ```
//! use balsa_proto::etcdserverpb::PutRequest;
//! use balsa_proto::prost::Message;
//!
//! let put = PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() };
//! let bytes = put.encode_to_vec();
//! assert_eq!(bytes, b"\x0a\x01k\x12\x01v");
//! assert_eq!(PutRequest::decode(&bytes[..])?, put);
//! # Ok::<(), balsa_proto::prost::DecodeError>(())
//! ```

pub mod append;
#[cfg(feature = "grpc")]
mod channel;
#[cfg(feature = "grpc")]
mod checksum_codec;
pub mod checksummed;
#[cfg(feature = "grpc")]
mod codec;
#[cfg(feature = "grpc")]
pub mod gateway;

#[cfg(feature = "grpc")]
pub use channel::{Channel, ResponseBody, ResponseFuture, without_details};
#[cfg(feature = "grpc")]
pub use checksum_codec::{ChecksumCodec, ChecksumDecoder, ChecksumEncoder, checksum_error};
#[cfg(feature = "grpc")]
pub use codec::{ProtobufCodec, ProtobufEncoder};

// The crates whose types appear in this crate's signatures.
#[cfg(feature = "grpc")]
pub use tonic;
pub use {bytes, prost};

/// Keys with their versions, and events.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// Users, roles and permissions.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod authpb {
    include!("generated/authpb.rs");
}

/// The services of the etcd v3 API.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// etcd's lock service.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// etcd's election service.
#[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// Balsa's own packages.
pub mod balsa {
    /// The protocol between nodes.
    pub mod raft {
        /// Version 1.
        #[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
        pub mod v1 {
            pub use crate::append::Append;

            include!("generated/balsa.raft.v1.rs");
        }
    }

    /// The state of the members, and browsing the keys.
    pub mod monitor {
        /// Version 1.
        #[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
        pub mod v1 {
            include!("generated/balsa.monitor.v1.rs");
        }
    }

    /// A standby's commands, and the archive of a continuous backup.
    pub mod standby {
        /// Version 1.
        #[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
        pub mod v1 {
            include!("generated/balsa.standby.v1.rs");
        }
    }

    /// The key-value store: its commands in the log, and the calls between its members.
    pub mod kv {
        /// Version 1.
        #[allow(missing_docs, clippy::all, clippy::restriction, reason = "generated")]
        pub mod v1 {
            include!("generated/balsa.kv.v1.rs");
        }
    }
}

/// The gRPC metadata of a call that is meant for a standby, which sends other clients away.
pub const STANDBY_METADATA: &str = "balsa-standby";

/// The gRPC metadata with which `MemberList` includes the read replicas, as learners.
pub const READ_REPLICAS_METADATA: &str = "balsa-read-replicas";

/// A request for all members, including the read replicas.
#[cfg(feature = "grpc")]
pub fn all_members_request(linearizable: bool) -> tonic::Request<etcdserverpb::MemberListRequest> {
    let mut request = tonic::Request::new(etcdserverpb::MemberListRequest { linearizable });
    let value = tonic::metadata::MetadataValue::from_static("true");
    request.metadata_mut().insert(READ_REPLICAS_METADATA, value);
    request
}

/// The encoded `FileDescriptorSet` of all files, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("generated/descriptors.bin");
