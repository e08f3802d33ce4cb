//! How commands and replies become bytes.

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::state_machine::BoxError;

/// An encoding for commands and replies; see [`StateMachine::codec`](crate::StateMachine::codec).
/// Any format of serde will do:
///
/// ```
/// # use balsa_raft_machine as balsa_raft_replica;
/// use balsa_raft_replica::{BoxError, Codec};
/// use serde::Serialize;
/// use serde::de::DeserializeOwned;
///
/// struct Json;
///
/// impl Codec for Json {
///     const NAME: &str = "json";
///     const IS_SELF_DESCRIBING: bool = true;
///
///     fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError> {
///         Ok(serde_json::to_writer(out, value)?)
///     }
///
///     fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError> {
///         Ok(serde_json::from_slice(bytes)?)
///     }
/// }
/// ```
pub trait Codec {
    /// The name of the encoding. A cluster records it, and rejects a program with another one.
    const NAME: &str;

    /// Whether the encoding can be read without knowing its type. Types such as `serde_json::Value`
    /// and untagged enums need that.
    const IS_SELF_DESCRIBING: bool;

    /// Appends the encoding of a value to `out`. Equal values must have encodings of the same
    /// length on all nodes, since replies count toward a replicated limit.
    ///
    /// # Errors
    ///
    /// If the encoding cannot represent the value. A command is then rejected.
    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Decodes all of `bytes`.
    ///
    /// # Errors
    ///
    /// If they are not the encoding of a `T`.
    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError>;
}

/// [Postcard](https://docs.rs/postcard), the default for commands and replies. It is compact and
/// fast, because it writes neither names nor types.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl Codec for Postcard {
    const NAME: &str = "postcard";
    const IS_SELF_DESCRIBING: bool = false;

    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError> {
        postcard::to_io(value, out)?;
        Ok(())
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError> {
        match postcard::take_from_bytes(bytes)? {
            (value, []) => Ok(value),
            (_, rest) => Err(format!("{} bytes are left over", rest.len()).into()),
        }
    }
}

/// [MessagePack](https://msgpack.org) with the names of fields and variants, the default for the
/// snapshots of a [`Replicated`](crate::Replicated) state.
///
/// Serde treats a `Vec<u8>` as a list of numbers, which take up to two bytes each here. Keep large
/// binary data in a `Bytes`, or mark it with [`serde_bytes`](https://docs.rs/serde_bytes).
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePack;

impl Codec for MessagePack {
    const NAME: &str = "messagepack";
    const IS_SELF_DESCRIBING: bool = true;

    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError> {
        Ok(rmp_serde::encode::write_named(out, value)?)
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError> {
        Ok(rmp_serde::from_slice(bytes)?)
    }
}
