//! A request is executed if and only if its caller is authorized at the request's position in the
//! log. For a read, that is the applied index of the state it reads. The model decides what is
//! authorized.

use balsa_kv_statemachine::KvError;

use super::{Fact, KnownState};
use crate::workload::{Outcome, Request};

/// Compares the responses to authenticated requests with the model.
pub fn permitted(known: &KnownState, fact: &Fact<'_>) -> Result<(), String> {
    let Fact::Completed { op, request, outcome } = fact else { return Ok(()) };
    let wrong = |place, expected: &dyn std::fmt::Debug| {
        Err(format!("{op} ({request}) at entry {place}: {outcome}, but the model has {expected:?}"))
    };

    match (request, outcome) {
        (Request::WriteAs(..), Outcome::Written(at, result)) => {
            let expected = known.outcomes.get(&at.index);
            if expected == Some(result) { Ok(()) } else { wrong(at.index, &expected) }
        }
        (Request::ReadAs(caller, range), Outcome::Checked(index, result)) => {
            let users = known.users.range(..=index).next_back();
            let expected = users.map_or(Ok(()), |(_, users)| users.check_read(caller, range));
            if expected.map_err(KvError::from) == *result {
                Ok(())
            } else {
                wrong(*index, &expected)
            }
        }
        _ => Ok(()),
    }
}
