//! The structure of a program's commands, replies and state, and which changes to it are safe.

mod layout;
mod trace;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::codec::{Codec, MessagePack};
use crate::state_machine::StateMachine;
use layout::{Kind, Layout, Matching, Type};
use trace::trace;

/// The structure of the types that a state machine serializes. A cluster records it, and rejects a
/// program that would misread the data, or write data that other members would misread.
///
/// | Between two [versions](StateMachine#versions) | Commands and replies | The state |
/// |---|---|---|
/// | a new variant | at the end of its enum | anywhere |
/// | a new field | no: add a variant instead | yes, with `#[serde(default)]` |
/// | another order | no | yes |
/// | a removal, or another type | no | no |
/// | another name for a field or variant | with `#[serde(rename = "old")]`, not `alias` | the same |
/// | another name for a type | yes | yes |
///
/// The structure is found at startup, by deserializing the types from made-up values. That does
/// not see into an untagged or internally tagged enum, a flattened struct, or a map whose keys
/// reject all those values. Such parts are not checked. The default schema checks nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schema {
    command: Layout,
    reply: Layout,
    state: Layout,
}

impl Schema {
    /// The schema of a machine's commands and replies.
    pub fn new<S: StateMachine>() -> Schema {
        Schema {
            command: trace::<S::Command>(|command| Some(S::command_version(command))),
            reply: trace::<S::Reply>(|_| None),
            state: Layout::default(),
        }
    }

    /// Adds the type that snapshots hold in [`MessagePack`].
    pub fn with_state<T: DeserializeOwned>(self) -> Schema {
        Schema { state: trace::<T>(|_| None), ..self }
    }

    /// Checks that a program of this `version` can use all commands, and read back all values.
    pub(crate) fn check<C: Codec>(&self, version: u32, _codec: &C) -> Result<(), String> {
        let is_too_new = |it: &Type| it.parts.iter().any(|part| part.version > Some(version));
        if let Some(path) = self.command.find("Command", is_too_new) {
            return Err(format!(
                "`command_version` returns more than {version} for a variant of `{path}`: raise \
                 `VERSION`"
            ));
        }

        check_readable::<C>(&self.command, "Command")?;
        check_readable::<C>(&self.reply, "Reply")?;
        check_readable::<MessagePack>(&self.state, "State")
    }

    /// Checks that this schema of a program's `version` may follow that of an earlier or the same
    /// version.
    pub(crate) fn check_follows(
        &self,
        version: u32,
        earlier: &Schema,
        earlier_version: u32,
    ) -> Result<(), String> {
        let only_append = |change| {
            format!("{change}, but commands and replies can only get new variants, at the end")
        };
        let only_add =
            |change| format!("{change}, but the state can only get new fields and variants");

        let commands = self.command.additions_to(&earlier.command, "Command", Matching::ByPosition);
        let commands = commands.map_err(only_append)?;
        let replies = self.reply.additions_to(&earlier.reply, "Reply", Matching::ByPosition);
        let replies = replies.map_err(only_append)?;
        let state = self.state.additions_to(&earlier.state, "State", Matching::ByName);
        let state = state.map_err(only_add)?;

        if version == earlier_version
            && let Some(addition) = commands.iter().chain(&replies).chain(&state).next()
        {
            return Err(format!("`{}` is new, which needs a higher `VERSION`", addition.path));
        }
        for addition in commands {
            if let Some(claimed) = addition.version.filter(|claimed| *claimed <= earlier_version) {
                return Err(format!(
                    "`{}` is new since version {earlier_version}, but `command_version` returns \
                     {claimed} for it",
                    addition.path
                ));
            }
        }
        Ok(())
    }
}

/// Checks that a codec reads back all values of a type.
fn check_readable<C: Codec>(layout: &Layout, root: &str) -> Result<(), String> {
    let codec = C::NAME;
    if !C::IS_SELF_DESCRIBING {
        let Some(path) = layout.find(root, |it| it.kind == Kind::Any) else { return Ok(()) };
        return Err(format!(
            "`{path}` needs a self-describing encoding, which {codec} is not: return `MessagePack` \
             from `codec`"
        ));
    }

    // These encodings write `Some(x)` as `x`, and have one null for both `None` and `()`.
    let may_be_null = |it: &Type| matches!(it.kind, Kind::Option | Kind::Unit);
    let is_ambiguous = |it: &Type| {
        it.kind == Kind::Option && layout.type_of(&it.parts[0]).is_some_and(may_be_null)
    };
    let Some(path) = layout.find(root, is_ambiguous) else { return Ok(()) };
    Err(format!(
        "{codec} would read `Some(None)` or `Some(())` in `{path}` back as `None`: use an enum of \
         your own"
    ))
}
