//! How commands and replies become bytes.

use std::io::{Read, Write};

use rmp_serde::{Deserializer, Serializer};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::machine::state_machine::BoxError;

/// An encoding for commands and replies; see [`StateMachine::codec`](crate::StateMachine::codec).
/// Any format of serde will do:
///
/// ```
/// use balsa_raft::{BoxError, Codec};
/// use serde::Serialize;
/// use serde::de::DeserializeOwned;
///
/// struct Json;
///
/// impl Codec for Json {
///     const NAME: &str = "json";
///     const HAS_FIELD_NAMES: bool = true;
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
    /// The name of the encoding. A cluster records this name, and rejects a program whose codec has
    /// a different name.
    const NAME: &str;

    /// Whether the encoding includes the names of fields.
    ///
    /// Without field names, adding a field to a command requires a [migration](crate::Migration).
    /// Replicas also check decoded commands more strictly: they do not tolerate a value that is
    /// formatted differently than on the writer's host, because that could mean that two fields
    /// were swapped.
    const HAS_FIELD_NAMES: bool = false;

    /// Appends the encoding of a value to `out`.
    ///
    /// # Errors
    ///
    /// If the encoding cannot represent the value. A command is then rejected.
    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError>;

    /// Decodes all of `bytes`.
    ///
    /// # Errors
    ///
    /// If the bytes are not the encoding of a `T`.
    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError>;
}

/// The [Postcard](https://docs.rs/postcard) encoding, which is compact and fast because it writes
/// neither names nor types.
///
/// The only change that a later version can make without a [migration](crate::Migration) is to
/// append enum variants. Commands that use serde attributes such as `tag`, `untagged` or `flatten`
/// are rejected.
#[derive(Clone, Copy, Debug, Default)]
pub struct Postcard;

impl Codec for Postcard {
    const NAME: &str = "postcard";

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

/// [MessagePack](https://msgpack.org) with the names of fields and variants, the default for
/// commands, replies and the snapshots of a [`Replicated`](crate::Replicated) state.
///
/// Serde treats a `Vec<u8>` as a list of numbers, which take up to two bytes each here. Keep large
/// binary data in a `Bytes`, or mark it with [`serde_bytes`](https://docs.rs/serde_bytes).
/// `Some(None)` and `Some(())` cannot be told from `None`, so a value that contains one is rejected.
#[derive(Clone, Copy, Debug, Default)]
pub struct MessagePack;

impl MessagePack {
    /// Encodes a value into a stream, as [`Replicated::snapshot`](crate::Replicated::snapshot) does.
    ///
    /// # Errors
    ///
    /// If the value cannot be encoded, or the stream fails.
    pub fn write<T: Serialize + ?Sized>(&self, value: &T, out: impl Write) -> Result<(), BoxError> {
        // Serde's tagged and flattened types always decode their contents as human-readable.
        let mut serializer = Serializer::new(out).with_struct_map().with_human_readable();
        Ok(value.serialize(&mut serializer)?)
    }

    /// Decodes a value from a stream, as [`Replicated::restore`](crate::Replicated::restore) does.
    ///
    /// # Errors
    ///
    /// If the stream fails, or does not hold a `T`.
    pub fn read<T: DeserializeOwned>(&self, stream: impl Read) -> Result<T, BoxError> {
        Ok(T::deserialize(&mut Deserializer::new(stream).with_human_readable())?)
    }
}

impl Codec for MessagePack {
    const NAME: &str = "messagepack";
    const HAS_FIELD_NAMES: bool = true;

    fn encode<T: Serialize + ?Sized>(&self, value: &T, out: &mut Vec<u8>) -> Result<(), BoxError> {
        self.write(value, out)
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, BoxError> {
        let deserializer = || Deserializer::from_read_ref(bytes).with_human_readable();
        // Tracking the path to the failing field is slow, so it is done only in a second attempt,
        // after decoding has failed.
        T::deserialize(&mut deserializer())
            .or_else(|_| Ok(serde_path_to_error::deserialize(&mut deserializer())?))
    }
}
