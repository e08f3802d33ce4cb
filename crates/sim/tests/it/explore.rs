//! A quick subset of the model checker's work: the core passes the small scenarios, and each
//! planted bug is caught in its scenario.

use sim::explore::scenarios;
use sim::explore::search::{End, Outcome, explore};

/// The state limit for these scenarios.
const MAX_STATES: u64 = 600_000;

fn explore_completely(name: &str) -> Outcome {
    let scenario = scenarios::named(name).unwrap_or_else(|| panic!("there is no scenario {name}"));
    let outcome = explore(&scenario, MAX_STATES);
    assert_eq!(outcome.end, End::Complete, "{name}: run `sim explore --scenario {name}`");
    outcome
}

#[test]
fn the_core_passes_whole_scenarios() {
    let small = [
        "replication",
        "old-answers",
        "replaced-writes",
        "repeated-appends",
        "membership",
        "fetches",
        "transfers",
        "broken-snapshots",
    ];
    for name in small {
        let outcome = explore_completely(name);
        assert!(outcome.states > 10_000, "{name} is too small to prove anything: {outcome:?}");
    }
}

#[test]
fn an_exploration_is_deterministic() {
    assert_eq!(explore_completely("replaced-writes"), explore_completely("replaced-writes"));
}

#[test]
fn an_exploration_stops_at_its_limit() {
    let scenario = scenarios::named("slow-follower").expect("scenario exists");
    let outcome = explore(&scenario, 1000);
    assert_eq!(outcome.end, End::StateLimit);
    assert!(outcome.states < 2000, "{outcome:?}");
}

#[cfg(feature = "planted-bugs")]
mod planted {
    use raft_core::Bug;
    use sim::explore::bugs;

    use super::*;

    #[test]
    fn every_planted_bug_violates_its_expected_property() {
        for case in bugs::ALL {
            let outcome = case.explore(MAX_STATES);
            let name = case.bug.name();
            assert!(case.is_found(&outcome), "run `sim explore --bug {name}`: {:?}", outcome.end);
        }
    }

    #[test]
    fn a_counterexample_is_printed() {
        let scenario = scenarios::named("slow-follower").expect("scenario exists");
        let outcome = bugs::explore_with(Bug::AppliesBeforeDurable, scenario, MAX_STATES);
        let End::Violated(example) = outcome.end else { panic!("the bug was not caught") };
        let path = example.to_string();
        let lines = [
            "   1. n1 gets a command",
            "Message n1→n2 term 1 Append",
            "applied is durable: 2@1 command 2 is applied but not on the node's disk",
        ];
        lines.iter().for_each(|line| assert!(path.contains(line), "{line:?} is not in\n{path}"));
    }
}
