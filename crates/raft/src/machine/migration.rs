//! Conversions between the types of two versions of a program.

use std::fmt;
use std::io::Read;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::codec::{Codec, MessagePack};
use super::fields::Value;
use super::fingerprint::Fingerprint;
use super::{BoxError, Replicated, StateMachine, fingerprint};

/// Lets a release change the type of its commands or of its state.
///
/// A migration converts in both directions. The node reads old data through `upgrade`. Until the
/// [version of the data is raised](StateMachine#versions), it also converts everything that it
/// writes to the old type, through `downgrade`. Older programs can therefore still read the data,
/// so the cluster can be upgraded one node at a time, and can be rolled back.
///
/// Here version 1 had the command `struct Add(u32)` and the state `struct Total(u64)`:
///
/// ```
/// use balsa_raft::{Migration, Replicated};
/// use serde::{Deserialize, Serialize};
///
/// mod v1 {
///     #[derive(serde::Serialize, serde::Deserialize)]
///     pub struct Add(pub u32);
///
///     #[derive(serde::Serialize, serde::Deserialize)]
///     pub struct Total(pub u64);
/// }
///
/// #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
/// struct Counter {
///     total: u64,
/// }
///
/// #[derive(PartialEq, Serialize, Deserialize)]
/// enum Command {
///     Add(u32),
///     Reset,
/// }
///
/// impl Replicated for Counter {
///     type Command = Command;
///     type Reply = u64;
///
///     const VERSION: u32 = 2;
///
///     fn apply(&mut self, command: Command) -> u64 {
///         match command {
///             Command::Add(amount) => self.total += u64::from(amount),
///             Command::Reset => self.total = 0,
///         }
///         self.total
///     }
///
///     fn migrations() -> Vec<Migration<Counter>> {
///         let downgrade = |command: &Command| match command {
///             Command::Add(amount) => Some(v1::Add(*amount)),
///             Command::Reset => None,
///         };
///         vec![
///             Migration::commands(1, |v1::Add(amount)| Command::Add(amount), downgrade),
///             Migration::state(1, |v1::Total(total)| Counter { total }, |new| v1::Total(new.total)),
///         ]
///     }
/// }
/// ```
///
/// The node checks each value that it downgrades: upgrading it must give the same value again.
///
/// Old entries, snapshots and backups are not rewritten. Once you have [finalized the
/// upgrade](crate::ReplicatedNode::finalize_upgrade), and each member has then [taken a
/// snapshot](crate::ReplicatedNode::take_snapshot), a release can replace its migrations with
/// [`Migration::removed`]. Do not just delete the migrations. Old data that happens to decode as
/// the new type, such as an amount in another unit, would then be accepted without conversion.
///
/// Replies have no migration. If their type changes, a retry across the upgrade may get
/// [`ReplyUnavailable`](crate::ReplicationError::ReplyUnavailable).
pub struct Migration<S: StateMachine> {
    version: u32,
    conversion: Conversion<S>,
}

enum Conversion<S: StateMachine> {
    Commands(Box<dyn OldCommands<S>>),
    State(Box<dyn OldState<S>>),
    Removed,
}

impl<S: StateMachine> fmt::Debug for Migration<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Migration").field("version", &self.version).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Migration<S> {
    /// Declares that commands had the type `Old` up to and including `version`.
    ///
    /// `downgrade` returns `None` for a command that `Old` cannot express. Such a command can be
    /// written only once all members have a later version.
    pub fn commands<Old: Serialize + DeserializeOwned + 'static>(
        version: u32,
        upgrade: fn(Old) -> S::Command,
        downgrade: fn(&S::Command) -> Option<Old>,
    ) -> Migration<S> {
        let conversion = Conversion::Commands(Box::new(Functions { upgrade, downgrade }));
        Migration { version, conversion }
    }

    /// Declares that this program cannot read data of `version` or earlier. The node refuses to
    /// start on such data.
    pub fn removed(version: u32) -> Migration<S> {
        Migration { version, conversion: Conversion::Removed }
    }
}

impl<S: Replicated> Migration<S> {
    /// Declares that the state had the type `Old` up to and including `version`.
    ///
    /// The old snapshots must be in [`MessagePack`]. [`Replicated::restore`] is not called for
    /// them, so `upgrade` must also rebuild the fields that serde skips.
    pub fn state<Old: Serialize + DeserializeOwned + 'static>(
        version: u32,
        upgrade: fn(Old) -> S,
        downgrade: fn(&S) -> Old,
    ) -> Migration<S> {
        let conversion = Conversion::State(Box::new(Functions { upgrade, downgrade }));
        Migration { version, conversion }
    }
}

/// The migrations of a program, in any order.
pub(crate) struct Migrations<S: StateMachine>(Vec<Migration<S>>);

impl<S: StateMachine> Migrations<S> {
    pub(crate) fn new() -> Migrations<S> {
        Migrations(S::migrations())
    }

    /// Checks that each migration is from an earlier version than the program's.
    pub(crate) fn check(&self) -> Result<(), String> {
        match self.0.iter().find(|migration| !(1..S::VERSION).contains(&migration.version)) {
            Some(Migration { version, .. }) => Err(format!(
                "a migration is from version {version}, but `VERSION` is {}: name the last version \
                 that had the old type, and raise `VERSION` above it",
                S::VERSION
            )),
            None => Ok(()),
        }
    }

    /// Fails if the program has declared, with [`Migration::removed`], that it cannot read data of
    /// `version`.
    pub(crate) fn check_is_kept(&self, version: u32) -> Result<(), String> {
        let is_removed = |migration: &Migration<S>| {
            matches!(migration.conversion, Conversion::Removed) && version <= migration.version
        };
        if self.0.iter().any(is_removed) {
            return Err(format!("the migration from version {version} has been removed too early"));
        }
        Ok(())
    }

    /// Finds the migration for commands of `version`. Returns the last version that used the old
    /// type, and the converter for that type. Returns `None` if no migration applies.
    pub(crate) fn commands_of(&self, version: u32) -> Option<(u32, &dyn OldCommands<S>)> {
        let later = self.0.iter().filter_map(|migration| match &migration.conversion {
            Conversion::Commands(old) if version <= migration.version => {
                Some((migration.version, &**old))
            }
            _ => None,
        });
        later.min_by_key(|(last, _)| *last)
    }

    /// Finds the migration for a state of `version`. Returns the last version that used the old
    /// type, and the converter for that type. Returns `None` if no migration applies.
    pub(crate) fn state_of(&self, version: u32) -> Option<(u32, &dyn OldState<S>)> {
        let later = self.0.iter().filter_map(|migration| match &migration.conversion {
            Conversion::State(old) if version <= migration.version => {
                Some((migration.version, &**old))
            }
            _ => None,
        });
        later.min_by_key(|(last, _)| *last)
    }
}

/// Encodes and decodes commands in an old type.
pub(crate) trait OldCommands<S: StateMachine>: Send + Sync {
    /// Converts the command to the old type, appends its encoding to `out`, and returns its
    /// fingerprint. Returns `None` if the old type cannot express the command.
    fn encode(
        &self,
        command: &S::Command,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fingerprint>, BoxError>;

    fn decode(&self, bytes: &[u8]) -> Result<Box<dyn Decoded<S::Command>>, BoxError>;
}

/// Converts a state to an old type, and decodes snapshots that were written in that type.
pub(crate) trait OldState<S>: Send + Sync {
    fn downgrade(&self, state: &S) -> Box<dyn Value>;

    fn decode(&self, snapshot: &mut dyn Read) -> Result<Box<dyn Decoded<S>>, BoxError>;
}

/// A decoded value that still has the type in which it was written. Its fingerprint is checked in
/// that type, before it is upgraded to `New`.
pub(crate) trait Decoded<New> {
    fn value(&self) -> &dyn Value;

    fn upgrade(self: Box<Self>) -> New;
}

impl<Old: Value, New, Upgrade: FnOnce(Old) -> New> Decoded<New> for (Old, Upgrade) {
    fn value(&self) -> &dyn Value {
        &self.0
    }

    fn upgrade(self: Box<Self>) -> New {
        (self.1)(self.0)
    }
}

struct Functions<Old, New, Downgraded> {
    upgrade: fn(Old) -> New,
    downgrade: fn(&New) -> Downgraded,
}

impl<S, Old> OldCommands<S> for Functions<Old, S::Command, Option<Old>>
where
    S: StateMachine,
    Old: Serialize + DeserializeOwned + 'static,
{
    fn encode(
        &self,
        command: &S::Command,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fingerprint>, BoxError> {
        let Some(old) = (self.downgrade)(command) else { return Ok(None) };
        let fingerprint = fingerprint(&old)?;
        S::codec().encode(&old, out)?;
        Ok(Some(fingerprint))
    }

    fn decode(&self, bytes: &[u8]) -> Result<Box<dyn Decoded<S::Command>>, BoxError> {
        Ok(Box::new((S::codec().decode::<Old>(bytes)?, self.upgrade)))
    }
}

impl<S: 'static, Old: Serialize + DeserializeOwned + 'static> OldState<S>
    for Functions<Old, S, Old>
{
    fn downgrade(&self, state: &S) -> Box<dyn Value> {
        Box::new((self.downgrade)(state))
    }

    fn decode(&self, snapshot: &mut dyn Read) -> Result<Box<dyn Decoded<S>>, BoxError> {
        Ok(Box::new((MessagePack.read::<Old>(snapshot)?, self.upgrade)))
    }
}
