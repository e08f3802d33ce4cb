//! Judges a row, and writes its line of the table.

use crate::Result;
use crate::outcome::Outcome;
use crate::rows::{self, Goal, Row};
use crate::run::RECOVERY;

pub(crate) const HEADER: &str = "\
| Balsa/etcd | Failed calls | Failed after 10 s | Outage (s) | p99 (ms) | p99, all members (ms) | Elections | Recovery (s) | Reported unhealthy |
|---|--:|--:|--:|--:|--:|--:|--:|---|";

/// An outage is clearly worse than etcd's if it is this much longer.
const OUTAGE_MARGIN_MS: i64 = 5000;
/// The highest p99 of calls that a fault does not affect. They share the machine with six members.
const MASKED_MS: i64 = 80;

pub(crate) struct Comparison<'a> {
    pub row: &'a Row,
    pub balsa: Outcome,
    pub etcd: Outcome,
}

impl Comparison<'_> {
    /// Where Balsa is clearly worse than etcd, or misses a goal.
    pub(crate) fn failures(&self) -> Vec<String> {
        let Comparison { row, balsa, etcd } = self;
        let mut failures = balsa.problems.clone();
        if balsa.outage_ms > etcd.outage_ms + OUTAGE_MARGIN_MS {
            failures.push("the outage is over 5 s longer than etcd's".to_owned());
        }
        if balsa.failed > 0 && etcd.failed == 0 {
            failures.push("calls fail, but none of etcd's".to_owned());
        }

        let missed = row.goals.iter().filter(|goal| !self.meets(**goal));
        failures.extend(missed.map(|goal| format!("the goal {goal:?} is missed")));
        failures
    }

    fn meets(&self, goal: Goal) -> bool {
        let Comparison { row, balsa, etcd } = self;
        match goal {
            Goal::Serves => balsa.failed_late == 0 && balsa.lease_ended,
            Goal::Masked => balsa.p99_ms <= MASKED_MS,
            Goal::MaskedEverywhere => balsa.p99_anywhere_ms <= MASKED_MS,
            Goal::LeaderStays => balsa.elections == 0,
            Goal::LeaderIsReplaced => balsa.has_new_leader,
            Goal::KeepsUp => {
                balsa.failed_anywhere == 0 && balsa.p99_anywhere_ms <= etcd.p99_anywhere_ms
            }
            Goal::Unready => balsa.unready == row.faulty(),
            Goal::Degraded => balsa.degraded == row.faulty(),
        }
    }

    /// The line of the table. The line of a seed ends with its faults.
    pub(crate) fn line(&self) -> String {
        let Comparison { row, balsa, etcd } = self;
        let mark = if self.failures().is_empty() { "" } else { " **failed**" };
        let mut line = format!("| `{}`{mark} |", row.name);
        for (balsa, etcd) in self.cells(balsa).iter().zip(self.cells(etcd)) {
            line += &format!(" {balsa}/{etcd} |");
        }
        if row.name.starts_with("seed-") {
            let Row { members, faults, kill, value_bytes, .. } = row;
            line += &format!(" {members} voters, {faults:?}, {kill:?}, {value_bytes} bytes");
        }
        line
    }

    fn cells(&self, outcome: &Outcome) -> [String; 8] {
        let seconds = |ms: i64| format!("{:.1}", ms as f64 / 1000.0);
        let measurable = RECOVERY.as_secs() as i64 - 1;
        let recovery = if !outcome.problems.is_empty() {
            "broken".to_owned()
        } else if outcome.recovery_ms > measurable * 1000 {
            format!(">{measurable}")
        } else {
            seconds(outcome.recovery_ms)
        };
        let named = &outcome.unready | &outcome.degraded;
        let named = if named.is_empty() {
            "none"
        } else if named.is_subset(&self.row.faulty()) {
            "faulty"
        } else {
            "others"
        };

        [
            outcome.failed.to_string(),
            outcome.failed_late.to_string(),
            seconds(outcome.outage_ms),
            outcome.p99_ms.to_string(),
            outcome.p99_anywhere_ms.to_string(),
            outcome.elections.to_string(),
            recovery,
            named.to_owned(),
        ]
    }
}

/// The page with a new line in the table at its end. The table has only the fixed rows.
pub(crate) fn with_line(page: &str, line: &str) -> Result<String> {
    let (text, table) = page.split_once(HEADER).ok_or("the page lacks the header of the table")?;
    let mut page = format!("{text}{HEADER}\n");
    for row in rows::fixed() {
        let start = format!("| `{}`", row.name);
        if let Some(line) =
            [line].into_iter().chain(table.lines()).find(|line| line.starts_with(&start))
        {
            page += &format!("{line}\n");
        }
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_fails_if_balsa_is_clearly_worse_or_misses_a_goal() {
        let row = &Row::by_name("mtu-leader").expect("find row");
        let perfect = || Outcome { lease_ended: true, ..Outcome::default() };
        let fails = |balsa, etcd| !Comparison { row, balsa, etcd }.failures().is_empty();

        assert!(!fails(Outcome { outage_ms: 5000, ..perfect() }, perfect()));
        assert!(fails(Outcome { outage_ms: 5001, ..perfect() }, perfect()));
        assert!(fails(Outcome { failed: 1, ..perfect() }, perfect()));
        assert!(!fails(Outcome { failed: 9, ..perfect() }, Outcome { failed: 1, ..perfect() }));
        assert!(fails(Outcome { failed_late: 1, ..perfect() }, Outcome { failed: 1, ..perfect() }));
        assert!(fails(Outcome { problems: vec!["lost".to_owned()], ..perfect() }, perfect()));
    }

    #[test]
    fn a_row_replaces_only_its_own_line() {
        let page = format!("text\n{HEADER}\n| `kill` | 1 |\n| `mtu-all` | 2 |\n");
        assert_eq!(with_line(&page, "| `kill` | 3 |").unwrap(), page.replace("| 1 |", "| 3 |"));
        assert_eq!(with_line(&page, "| `seed-1` | 3 |").unwrap(), page);
    }
}
