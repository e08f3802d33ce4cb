//! The version of the replicated data, and which programs may apply it (ADR 43).
//!
//! The first snapshot of a cluster, and the first write with a command of a higher version, carry a
//! [`DataVersion`]. It becomes part of the replicated state. So a program meets it before any data
//! that it could misread, wherever that comes from: its own rows, a snapshot, or the log.

use serde::{Deserialize, Serialize};

use crate::codec::Codec;
use crate::schema::Schema;
use crate::state_machine::{BoxError, StateMachine};

/// What decides whether two builds of a state machine can share data: its version, its codec and
/// its schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Program {
    version: u32,
    codec: String,
    schema: Schema,
}

impl Program {
    /// Describes a state machine.
    ///
    /// # Errors
    ///
    /// If its versions contradict each other, or it has a type that could not be read back.
    pub fn new<S: StateMachine>() -> Result<Program, BoxError> {
        if S::VERSION == 0 {
            return Err("`VERSION` is 0, but versions begin at 1".into());
        }

        let codec = S::codec();
        let schema = S::schema();
        schema.check(S::VERSION, &codec)?;
        Ok(Program { version: S::VERSION, codec: name_of(&codec).to_owned(), schema })
    }

    /// Checks that this program can apply the data.
    pub(crate) fn check_reads(&self, data: &DataVersion) -> Result<(), String> {
        if self.version < data.version {
            return Err(format!(
                "the data has version {}, and this program only version {}: upgrade this node. \
                 After the first command of a version, only a backup leads back to an older one",
                data.version, self.version
            ));
        }

        self.check_compatible(&data.writer).map_err(|why| {
            format!(
                "this program (version {}) does not match the one that wrote the data (version \
                 {}): {why}. The data is intact",
                self.version, data.writer.version
            )
        })
    }

    /// Checks that two programs read each other's data, as far as the older one knows its commands.
    ///
    /// Replicas skip entries by this result, so changing its rules needs a new entry format.
    pub(crate) fn check_compatible(&self, recorded: &Program) -> Result<(), String> {
        if self.codec != recorded.codec {
            return Err(format!("the codec has changed from {} to {}", recorded.codec, self.codec));
        }

        if self.version >= recorded.version {
            self.schema.check_follows(self.version, &recorded.schema, recorded.version)
        } else {
            recorded.schema.check_follows(recorded.version, &self.schema, self.version)
        }
    }
}

fn name_of<C: Codec>(_: &C) -> &'static str {
    C::NAME
}

/// The version that the data has reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataVersion {
    /// The highest version of the initial state and of all commands so far.
    pub version: u32,
    /// The program that first used that version. Its own version may be higher.
    pub writer: Program,
}
