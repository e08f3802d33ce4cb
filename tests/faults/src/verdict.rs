//! Judges the outcomes of a row: whether Balsa has passed, and which server did better.

use crate::outcome::{Figures, Outcome};
use crate::rows::{Goal, Row};

/// The highest p99 of calls that a fault does not affect.
const MASKED_MS: i64 = 20;

/// The names of the figures in which a server is clearly behind the other.
pub(crate) fn clearly_behind(row: &Row, server: &Outcome, other: &Outcome) -> Vec<&'static str> {
    // The margins keep noise in small values from counting, such as a p99 of 4 against 9 ms.
    let exceeds = |own: i64, other: i64, margin| own * 2 > other * 3 && own - other > margin;
    let at_any_client = |figure: fn(&Figures) -> i64, margin| {
        server
            .clients()
            .zip(other.clients())
            .any(|(own, other)| exceeds(figure(own), figure(other), margin))
    };
    let recovers_later = exceeds(server.recovery_ms, other.recovery_ms, 2000);
    let figures = [
        ("failures", at_any_client(|figures| figures.failures() as i64, 5)),
        ("outage", at_any_client(|figures| figures.outage_ms, 500)),
        ("p99", row.has_steady_state() && at_any_client(|figures| figures.p99_ms, 50)),
        ("recovery", row.has_comparable_recovery() && recovers_later),
        ("final check", !server.problems.is_empty() && other.problems.is_empty()),
    ];
    figures.into_iter().filter_map(|(name, is_behind)| is_behind.then_some(name)).collect()
}

/// etcd's outcome, scaled as if it had recovered as early as Balsa from a fault that stalls links.
///
/// etcd's calls go on failing until TCP retransmits. That wait follows from the length that we
/// chose for the fault, so it must not decide a row in Balsa's favour.
pub(crate) fn without_wait_for_tcp(row: &Row, etcd: &Outcome, balsa: &Outcome) -> Outcome {
    let mut scaled = etcd.clone();
    if row.has_comparable_recovery() || etcd.recovery_ms <= balsa.recovery_ms {
        return scaled;
    }

    let disturbed_ms = |outcome: &Outcome| row.duration.as_millis() as i64 + outcome.recovery_ms;
    let scale = |figure: i64| figure * disturbed_ms(balsa) / disturbed_ms(etcd);
    for figures in [&mut scaled.balanced].into_iter().chain(&mut scaled.healthy) {
        figures.failed = scale(figures.failed as i64) as usize;
        figures.late_events = scale(figures.late_events as i64) as usize;
        figures.outage_ms = scale(figures.outage_ms);
    }
    scaled
}

/// Why Balsa fails the row; empty if it passes.
///
/// A random row has no bound. In its place, Balsa must not be clearly behind etcd, if etcd has run.
pub(crate) fn failures(row: &Row, balsa: &Outcome, etcd: Option<&Outcome>) -> Vec<String> {
    let mut failures = [&balsa.problems[..], &balsa.checks.wrong].concat();
    if let Some(bound) = row.bound() {
        let mut check = |what: &str, value: i64, limit: i64| {
            if value > limit {
                failures.push(format!("{what} is {value}, but the bound is {limit}"));
            }
        };
        let balanced = balsa.balanced.failures() as i64;
        let pinned = balsa.healthy.as_ref().map_or(0, Figures::failures) as i64;
        let outage_ms = balsa.clients().map(|figures| figures.outage_ms).fold(0, i64::max);
        check(
            "the number of failures with all endpoints",
            balanced,
            bound.balanced_failures as i64,
        );
        check("the number of failures of pinned clients", pinned, bound.pinned_failures as i64);
        check("the outage in milliseconds", outage_ms, bound.outage_ms);
    } else if let Some(etcd) = etcd {
        let behind = clearly_behind(row, balsa, etcd).into_iter();
        failures.extend(behind.map(|figure| format!("etcd is clearly better in: {figure}")));
    }

    let missed = row.goals.iter().filter(|goal| !meets(row, balsa, **goal));
    failures.extend(missed.map(|goal| format!("the goal {goal:?} is missed")));
    failures
}

fn meets(row: &Row, balsa: &Outcome, goal: Goal) -> bool {
    let serves = |figures: &Figures| figures.failures_after_reaction == 0 && balsa.lease_ended;
    match goal {
        Goal::Serves => balsa.healthy.as_ref().is_some_and(serves),
        Goal::ServesEverywhere => serves(&balsa.everywhere),
        Goal::Refuses => balsa.everywhere.failures_after_reaction > 0,
        Goal::Masked => balsa.healthy.as_ref().is_some_and(|figures| figures.p99_ms <= MASKED_MS),
        Goal::MaskedEverywhere => balsa.everywhere.p99_ms <= MASKED_MS,
        Goal::LeaderStays => balsa.elections == 0,
        Goal::LeaderIsReplaced => balsa.has_new_leader,
        Goal::KeepsUp { p99_ms } => {
            balsa.everywhere.failures() == 0 && balsa.everywhere.p99_ms <= p99_ms
        }
        Goal::Unready => balsa.unready == row.faulty(),
        Goal::Degraded => balsa.degraded == row.faulty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pinned(figures: Figures) -> Outcome {
        Outcome { lease_ended: true, healthy: Some(figures), ..Outcome::default() }
    }

    #[test]
    fn no_failure_of_etcd_excuses_one_of_balsa() {
        let row = &Row::by_name("mtu-leader").expect("find row");
        let none = Figures::default;
        let etcd = pinned(Figures { failed: 1000, outage_ms: 60_000, ..none() });
        let fails = |balsa| !failures(row, &balsa, Some(&etcd)).is_empty();

        assert!(!fails(pinned(Figures { outage_ms: 4000, ..none() })));
        assert!(fails(pinned(Figures { outage_ms: 4001, ..none() })));
        assert!(fails(pinned(Figures { failed: 1, ..none() })));
        assert!(fails(pinned(Figures { late_events: 1, ..none() })));
        assert!(fails(Outcome { balanced: Figures { failed: 999, ..none() }, ..pinned(none()) }));
        assert!(fails(Outcome { problems: vec!["lost".to_owned()], ..pinned(none()) }));
    }

    #[test]
    fn a_difference_is_clear_only_if_it_is_large_both_in_ratio_and_in_amount() {
        let row = &Row::by_name("kill").expect("find row");
        let with_p99 = |p99_ms| pinned(Figures { p99_ms, ..Figures::default() });
        assert_eq!(clearly_behind(row, &with_p99(160), &with_p99(100)), ["p99"]);
        assert!(clearly_behind(row, &with_p99(100), &with_p99(160)).is_empty());
        assert!(clearly_behind(row, &with_p99(40), &with_p99(4)).is_empty());
        assert!(clearly_behind(row, &with_p99(1400), &with_p99(1000)).is_empty());
    }

    #[test]
    fn a_recovery_that_waits_for_tcp_does_not_count() {
        let quick = Outcome::default();
        let late = Outcome { recovery_ms: 3000, ..Outcome::default() };
        let behind = |name| clearly_behind(&Row::by_name(name).expect("find row"), &late, &quick);
        assert!(behind("cut-follower").is_empty());
        assert_eq!(behind("hang-follower"), ["recovery"]);
    }

    #[test]
    fn failures_during_the_wait_for_tcp_do_not_count_against_etcd() {
        let failed = |failed| pinned(Figures { failed, ..Figures::default() });
        let (balsa, etcd) = (failed(620), Outcome { recovery_ms: 3000, ..failed(990) });
        let behind = |name| {
            let row = &Row::by_name(name).expect("find row");
            clearly_behind(row, &without_wait_for_tcp(row, &etcd, &balsa), &balsa)
        };
        assert!(behind("mtu-all").is_empty());
        assert_eq!(behind("hang-all"), ["failures", "recovery"]);
    }

    #[test]
    fn every_fixed_row_has_a_bound() {
        assert!(crate::rows::fixed().iter().all(|row| row.bound().is_some()));
    }
}
