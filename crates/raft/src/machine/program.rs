//! Encodes and decodes commands, and checks that this release of the application supports the
//! version of the data (ADR 14).
//!
//! Each command in the log has this form, with little-endian numbers:
//!
//! ```text
//!   the version of its type (4)   length (4)   its encoding in the codec
//!   its fingerprint (8)           length (4)   its fields, if the codec has their names
//! ```
//!
//! The version of the type is the writer's [`VERSION`](StateMachine::VERSION), unless a migration
//! has downgraded the command. It tells the reader whether to use a migration.

use std::sync::Once;

use bytes::{Buf, BufMut};
use serde::{Deserialize, Serialize};

use super::difference::check_round_trip;
use super::fields::{Fields, Value, check_decoded};
use super::fingerprint::Fingerprint;
use super::migration::{Decoded, Migrations};
use super::{BoxError, Codec, StateMachine, fingerprint};

/// The lowest version of an application. Every program supports it.
pub(crate) const FIRST_VERSION: u32 = 1;

/// The version and the codec of a cluster's data.
///
/// This value is part of the replicated state, so it is present in the stored rows, in snapshots
/// and in the log. Whichever of them a program reads, it learns the version before it reaches any
/// data that it could misread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataVersion {
    /// The highest version of the initial state and of all commands so far.
    pub(crate) version: u32,
    /// The [name](Codec::NAME) of the encoding of the commands.
    codec: String,
}

/// The version, the codec and the kind of storage that a [`StateMachine`] type declares.
#[derive(Clone, Copy)]
pub(crate) struct Release {
    pub(crate) version: u32,
    pub(crate) is_in_memory: bool,
    /// Whether the state's snapshots are files instead of a stream.
    pub(crate) has_files: bool,
    codec: &'static str,
}

impl Release {
    pub(crate) fn of<S: StateMachine>() -> Release {
        Release {
            version: S::VERSION,
            is_in_memory: S::IN_MEMORY,
            has_files: S::IS_FILE_STATE,
            codec: name_of(&S::codec()),
        }
    }

    /// Describes data that has the given `version` and is encoded with this release's codec.
    pub(crate) fn data_version(self, version: u32) -> DataVersion {
        DataVersion { version, codec: self.codec.to_owned() }
    }

    /// Checks that this release can apply the data.
    pub(crate) fn check_knows(self, data: &DataVersion) -> Result<(), String> {
        let Release { version, codec, .. } = self;
        if version < data.version {
            Err(format!(
                "the data has version {}, and this program only version {version}: upgrade this \
                 node. Once the data has a newer version, the only way to return to an older \
                 program is to restore a backup",
                data.version
            ))
        } else if codec != data.codec {
            Err(format!("the codec has changed from {} to {codec}. The data is intact", data.codec))
        } else {
            Ok(())
        }
    }
}

/// Encoded commands, which are applied together and in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Commands {
    pub(crate) bytes: Vec<u8>,
    /// The highest version that any of these commands requires.
    pub(crate) version: u32,
}

impl Commands {
    /// Adds other commands after these.
    pub(crate) fn append(&mut self, other: &Commands) {
        self.bytes.extend_from_slice(&other.bytes);
        self.version = self.version.max(other.version);
    }
}

/// Encodes and decodes the commands of one release of a state machine.
pub(crate) struct Program<S: StateMachine> {
    migrations: Migrations<S>,
    /// Makes [`check_decoded`] log its warning about differently formatted values only once.
    report: Once,
}

impl<S: StateMachine> Program<S> {
    /// Fails if the machine's versions contradict each other.
    pub(crate) fn new() -> Result<Program<S>, BoxError> {
        if S::VERSION < FIRST_VERSION {
            return Err("`VERSION` is 0, but versions begin at 1".into());
        }

        let migrations = Migrations::new();
        migrations.check()?;
        Ok(Program { migrations, report: Once::new() })
    }

    /// Encodes a command and appends it to `out`.
    ///
    /// If a migration applies, the command is converted to the command type of `data_version`, so
    /// that older members can read it. If that type cannot express the command, the oldest type
    /// that can express it is used instead.
    ///
    /// Fails if decoding the result does not give an equal command. The replicas would stop at such
    /// a command, or would apply a different one.
    pub(crate) fn encode(
        &self,
        command: &S::Command,
        data_version: u32,
        out: &mut Commands,
    ) -> Result<(), BoxError> {
        let mut needed = S::command_version(command).max(FIRST_VERSION);
        if needed > S::VERSION {
            return Err(format!("its `command_version` is {needed}: raise `VERSION`").into());
        }

        // Compute the fingerprint first. It rejects a command that is nested so deeply that
        // encoding it could overflow the stack.
        let own_fingerprint = fingerprint(command)?;
        let bytes = &mut out.bytes;
        bytes.extend([0; 8]);
        let start = bytes.len();
        let (type_version, fingerprint) = loop {
            let Some((last, old)) = self.migrations.commands_of(needed.max(data_version)) else {
                S::codec().encode(command, bytes)?;
                break (S::VERSION, own_fingerprint);
            };
            match old.encode(command, bytes)? {
                Some(fingerprint) => break (last, fingerprint),
                None => needed = last + 1,
            }
        };

        let decoded = self.decode_one(&bytes[start..], type_version)?;
        let mut fields = None;
        if has_field_names(&S::codec()) {
            let has_older_readers = needed.max(data_version) < type_version;
            fields = Some(Fields::of(decoded.value(), &|_| has_older_readers)?);
        }
        let found = decoded.value().fingerprint()?;
        let stored = check_round_trip((command, fingerprint), (&decoded.upgrade(), found))?;

        let length = u32::try_from(bytes.len() - start)?;
        let mut prefix = &mut bytes[start - 8..start];
        prefix.put_u32_le(type_version);
        prefix.put_u32_le(length);
        bytes.put_u64_le(stored.to_bits());

        bytes.put_u32_le(0);
        if let Some(fields) = fields {
            let start = bytes.len();
            fields.append_to(bytes);
            let length = u32::try_from(bytes.len() - start)?;
            (&mut bytes[start - 4..start]).put_u32_le(length);
        }
        out.version = out.version.max(needed);
        Ok(())
    }

    /// Decodes commands. Fails if this program would lose or change any part of one.
    pub(crate) fn decode(&self, mut bytes: &[u8]) -> Result<Vec<S::Command>, BoxError> {
        let mut commands = Vec::new();
        while !bytes.is_empty() {
            let type_version = bytes.try_get_u32_le()?;
            let command = self.decode_next(&mut bytes, type_version);
            commands
                .push(command.map_err(|why| format!("version {type_version} wrote it: {why}"))?);
        }
        Ok(commands)
    }

    fn decode_next(&self, bytes: &mut &[u8], type_version: u32) -> Result<S::Command, BoxError> {
        let decoded = self.decode_one(take_prefixed(bytes)?, type_version)?;
        let stored = (Fingerprint::from_bits(bytes.try_get_u64_le()?), take_prefixed(bytes)?);
        let is_tolerant = type_version == S::VERSION && has_field_names(&S::codec());
        check_decoded(decoded.value(), stored, is_tolerant, &self.report)?;
        Ok(decoded.upgrade())
    }

    fn decode_one(
        &self,
        bytes: &[u8],
        type_version: u32,
    ) -> Result<DecodedCommand<S::Command>, BoxError> {
        self.migrations.check_is_kept(type_version)?;
        if let Some((_, old)) = self.migrations.commands_of(type_version) {
            return old.decode(bytes).map(DecodedCommand::Old);
        }

        // The fingerprint cannot tell untagged variants apart, because they have no names. So also
        // check that the decoded command is not newer than the program that wrote it.
        let command = S::codec().decode(bytes)?;
        let version = S::command_version(&command);
        if version > type_version {
            return Err(
                format!("it decodes to a command whose `command_version` is {version}").into()
            );
        }
        Ok(DecodedCommand::Current(command))
    }
}

/// A command in the type in which it was written. Only an old type needs an allocation.
enum DecodedCommand<C> {
    Current(C),
    Old(Box<dyn Decoded<C>>),
}

impl<C: Value> DecodedCommand<C> {
    fn value(&self) -> &dyn Value {
        match self {
            DecodedCommand::Current(command) => command,
            DecodedCommand::Old(old) => old.value(),
        }
    }

    fn upgrade(self) -> C {
        match self {
            DecodedCommand::Current(command) => command,
            DecodedCommand::Old(old) => old.upgrade(),
        }
    }
}

/// Splits off a byte string that is prefixed with its 32-bit length.
fn take_prefixed<'a>(bytes: &mut &'a [u8]) -> Result<&'a [u8], BoxError> {
    let length = bytes.try_get_u32_le()? as usize;
    Ok(bytes.split_off(..length).ok_or("it is truncated")?)
}

fn name_of<C: Codec>(_: &C) -> &'static str {
    C::NAME
}

fn has_field_names<C: Codec>(_: &C) -> bool {
    C::HAS_FIELD_NAMES
}
