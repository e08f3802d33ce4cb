//! Short definitions of state machines.

/// Derives what a command needs.
macro_rules! data {
    ($($item:item)*) => {
        $(#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)] $item)*
    };
}

/// Defines a struct, and implements `Replicated` for it.
macro_rules! machine {
    (
        $(#[$attribute:meta])*
        $name:ident { $($field:tt)* },
        |$state:ident, $command:tt: $type:ty| -> $reply:ty $apply:block
        $($item:item)*
    ) => {
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        $(#[$attribute])*
        struct $name { $($field)* }

        impl balsa_raft::Replicated for $name {
            type Command = $type;
            type Reply = $reply;

            fn apply(&mut self, $command: $type) -> $reply {
                let $state = self;
                $apply
            }

            $($item)*
        }
    };
}

pub(crate) use {data, machine};

/// Asserts that a call has failed, with this text in its message.
#[track_caller]
pub(crate) fn assert_fails<T, E: std::fmt::Display>(result: Result<T, E>, expected: &str) {
    let error = result.err().unwrap_or_else(|| panic!("no error with {expected:?}")).to_string();
    assert!(error.contains(expected), "{error}");
}
