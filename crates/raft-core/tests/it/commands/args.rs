//! Parses the arguments of commands.

use std::str::FromStr;

use balsa_raft_core::{Entry, EntryKind, HardState, Incarnation, LogId, NodeId, RequestId, Term};
use bytes::Bytes;
use goldenscript::{Argument, ArgumentConsumer};

/// A parsed value, or why the command is invalid.
pub(crate) type Parsed<T> = Result<T, String>;

/// The arguments of one command.
pub(crate) struct Args<'a>(pub ArgumentConsumer<'a>);

impl Args<'_> {
    /// The next positional argument, which is required.
    pub(crate) fn text(&mut self) -> Parsed<String> {
        self.0.next_pos().map(str::to_owned).ok_or_else(|| "an argument is missing".to_owned())
    }

    /// The next positional argument as a node id, which is required.
    pub(crate) fn node(&mut self) -> Parsed<NodeId> {
        number(&self.text()?).map(NodeId)
    }

    /// The next positional argument as a node, if there is one.
    pub(crate) fn optional_node(&mut self) -> Parsed<Option<NodeId>> {
        self.0.next_pos().map(|text| number(text).map(NodeId)).transpose()
    }

    /// The value of `key=…`, if it is given.
    pub(crate) fn optional<T: FromStr>(&mut self, key: &str) -> Parsed<Option<T>> {
        let value = self
            .0
            .take_key(key)
            .map(|text| text.parse().map_err(|_| format!("{key} cannot be {text}")));
        value.transpose()
    }

    /// The value of `key=…`, which is required.
    pub(crate) fn required<T: FromStr>(&mut self, key: &str) -> Parsed<T> {
        self.optional(key)?.ok_or_else(|| format!("{key}=… is missing"))
    }

    /// The value of `key=index@term`, which is required.
    pub(crate) fn position(&mut self, key: &str) -> Parsed<LogId> {
        position(&self.required::<String>(key)?)
    }

    /// The value of `request=node/incarnation/counter`, if it is given.
    pub(crate) fn request(&mut self) -> Parsed<Option<RequestId>> {
        let Some(text) = self.optional::<String>("request")? else { return Ok(None) };
        let numbers: Vec<u64> = text.split('/').map(number).collect::<Parsed<_>>()?;
        let [node, incarnation, counter] = numbers[..] else {
            return Err(format!("{text} is not a request node/incarnation/counter"));
        };
        let node = NodeId(node);
        let incarnation = Incarnation(incarnation);
        Ok(Some(RequestId { node, incarnation, counter }))
    }

    /// The remaining arguments, as entries.
    pub(crate) fn entries(&mut self) -> Parsed<Vec<Entry>> {
        self.0.by_ref().map(entry).collect()
    }

    /// Checks that no argument is left.
    pub(crate) fn end(self) -> Parsed<()> {
        self.0.reject_next().map_err(|error| error.to_string())
    }
}

pub(crate) fn number(text: &str) -> Parsed<u64> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

fn byte(text: &str) -> Parsed<u8> {
    text.parse().map_err(|_| format!("{text} is not a number below 256"))
}

pub(crate) fn position(text: &str) -> Parsed<LogId> {
    let (index, term) =
        text.split_once('@').ok_or_else(|| format!("{text} is not a position index@term"))?;
    Ok(LogId::new(number(term)?, number(index)?))
}

/// Parses an entry: `index@term`, `index@term=text` or `index@term=kind-KIND/FORMAT`.
fn entry(argument: &Argument) -> Parsed<Entry> {
    let (at, kind, format, payload) = match argument {
        Argument::Positional(at) => (at, EntryKind::NOOP, 0, Bytes::new()),
        Argument::KeyValue(at, text) => match text.strip_prefix("kind-") {
            Some(kind) => {
                let (kind, format) = kind.split_once('/').unwrap_or((kind, "0"));
                (at, EntryKind(byte(kind)?), byte(format)?, Bytes::new())
            }
            None => (at, EntryKind::COMMAND, 0, Bytes::from(text.clone())),
        },
        _ => return Err("an argument of an unknown kind".to_owned()),
    };
    let LogId { term, index } = position(at)?;
    Ok(Entry { term, index, kind, format, payload, request: None })
}

/// The hard state from `term=2 vote=1`. The vote is optional.
pub(crate) fn hard_state(args: &mut Args) -> Parsed<HardState> {
    let term = Term(args.required("term")?);
    Ok(HardState { term, vote: args.optional("vote")?.map(NodeId) })
}
