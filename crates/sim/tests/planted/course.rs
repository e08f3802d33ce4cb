//! Each lesson of the course shows what its text says.

use balsa_sim::course::LESSONS;

#[test]
fn only_the_runs_without_a_rule_have_a_violation() {
    let expected = [
        ("unsynced-vote", "Term 1 has two leaders"),
        ("unsynced-write", "The acknowledged write x is lost"),
        ("election-restriction", "The acknowledged write x is lost"),
        ("figure-8", "The committed write x is lost"),
        ("stale-read", "The read misses x"),
        ("pre-vote", "The cluster has lost its leader"),
    ];
    for lesson in LESSONS {
        let runs = lesson.run();
        assert_eq!(runs[0].violation(), None, "{}", lesson.name);
        let found = runs.get(1).map(|run| run.violation().unwrap_or("no violation"));
        match expected.iter().find(|(name, _)| *name == lesson.name) {
            Some((name, start)) => {
                assert!(
                    found.is_some_and(|message| message.starts_with(start)),
                    "{name}: {found:?}"
                )
            }
            None => assert_eq!(found, None, "{}", lesson.name),
        }
    }
}
