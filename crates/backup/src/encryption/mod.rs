//! Encrypts backups in the file format of age (<https://age-encryption.org/v1>), so that the tool
//! `age` can open them without Balsa.
//!
//! ```text
//!   header    a random file key, encrypted to one of the operator's keys
//!   nonce     16 random bytes, from which the payload key is derived together with the file key
//!   chunks    64 KiB of data each, encrypted with ChaCha20-Poly1305; the last one is marked as such
//! ```
//!
//! The crate `age` handles the keys and the header. The chunks are handled here, so that a database
//! can be read quickly in any order. docs/adr/0022-backups.md has the reasons.

mod format;
mod keys;
mod snapshot_file;

pub(crate) use format::{Header, decrypt, encrypt};
pub use keys::KeyFile;
#[cfg(test)]
pub(crate) use keys::tests;
pub(crate) use keys::{Key, KeyId, missing_key};
pub use snapshot_file::{SnapshotFile, SnapshotWriter, is_encrypted};
