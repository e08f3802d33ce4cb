//! The problems of one member.

use balsa_proto::balsa::monitor::v1::diagnosis::Cause;
use balsa_proto::balsa::monitor::v1::{Expiry, Member, MemberStatus, MembersResponse, Problem};

use crate::{display_name, format_size, has_cause, is_stalled, lag, statuses, warning, was_asked};

/// A member that is more than this many entries behind is reported as lagging.
const MAX_LAG: u64 = 5000;
/// A member is low on space if it uses more than this share of its quota, or has fewer than
/// `MIN_FREE_BYTES` of free disk space.
const MAX_QUOTA_SHARE: f64 = 0.8;
const MIN_FREE_BYTES: u64 = 1_000_000_000;
/// A certificate is reported once it expires in fewer than this many days.
const MIN_VALID_DAYS: i64 = 14;
const DAY_SECONDS: i64 = 86_400;

const STALLED_DISK: &str = "disk-failures.md#a-stalled-disk";
const FULL_DISK: &str = "disk-space.md#a-full-disk";
const DEGRADED: &str = "monitoring.md#a-degraded-member";

/// A kind of problem: the cluster's state, the label in the member's row, the advice, and the page
/// in `docs/operations` with the remedy.
type Kind = [&'static str; 4];

const NO_SPACE: Kind = [
    "Out of space",
    "out of space",
    "Reads and deletes still work. Compact the history, or enlarge the disk or the quota. Deleted \
     keys free their space only with a compaction.",
    FULL_DISK,
];
const CORRUPT: Kind = [
    "Inconsistent",
    "inconsistent",
    "The cluster rejects writes until the member is replaced and the alarm is cleared.",
    "disk-failures.md#inconsistent-members",
];
const OTHER_ALARM: Kind = ["Alarm", "alarm", "Clear it with `kvctl alarm disarm`.", "README.md"];
const NEVER_STARTED: Kind =
    ["Degraded", "never started", "Start it, or remove it again.", "members.md#add-a-member"];
const SILENT: Kind = [
    "Degraded",
    "no response",
    "Start it again. If its disk is lost, replace the member.",
    "troubleshooting.md#a-member-does-not-respond",
];
const SILENT_REPLICA: Kind = [
    "Degraded",
    "no response",
    "A read replica does not count towards the quorum. If it stays silent, the leader removes it.",
    "read-replicas.md",
];
const NOT_READY: Kind = [
    "Degraded",
    "not ready",
    "That is normal for a moment after a start.",
    "monitoring.md#a-member-that-is-not-ready",
];
const DAMAGED: Kind = [
    "Damaged",
    "damaged",
    "It usually repairs itself. If this lasts, its log says what it is waiting for.",
    "disk-failures.md#damaged-data",
];
const HUNG_DISK: Kind = [
    "Hung disk",
    "hung disk",
    "It does not count towards the quorum. Check its disk, and restart no other member.",
    STALLED_DISK,
];
const STALLED: Kind = [
    "Degraded",
    "stalled",
    "Check its log, its disk and its links to the other members.",
    STALLED_DISK,
];
const SLOW_DISK: Kind = [
    "Slow disk",
    "slow disk",
    "Check what else uses that disk, and whether it is throttled or failing.",
    DEGRADED,
];
const SHORT_OF_CPU: Kind = [
    "Short of CPU",
    "short of CPU",
    "Check its CPU limit, and what else runs on its machine.",
    DEGRADED,
];
const SLOW_NETWORK: Kind = [
    "Slow network",
    "slow network",
    "Its process runs on time, so check its links to the other members.",
    DEGRADED,
];
const BLOCKED: Kind = [
    "Connections blocked",
    "one-way link",
    "Check its listen URLs, the firewall, DNS and the certificates before a restart.",
    "networks.md#connections-in-one-direction-only",
];
const LAGGING: Kind = [
    "Degraded",
    "lagging",
    "That is normal while it catches up after a start. Otherwise the disk of its state may be \
     stalled.",
    STALLED_DISK,
];
const NEAR_QUOTA: Kind = [
    "Low on space",
    "near its quota",
    "Compact the history, or raise the quota.",
    "disk-space.md#set-a-quota",
];
const DISK_FULL: Kind = [
    "Disk full",
    "disk full",
    "It stops when the disk is full. Free some space, or enlarge the disk.",
    FULL_DISK,
];
const LOW_ON_DISK: Kind = [
    "Low on space",
    "low on disk",
    "Compact the history, or enlarge the disk.",
    "disk-space.md#compact-the-history",
];
const CERTIFICATE: Kind = [
    "Certificate expiry",
    "certificate",
    "No new connection can be opened with an expired certificate. Renew it.",
    "tls.md#renew-a-certificate",
];
const CA: Kind = [
    "Certificate expiry",
    "trusted CA",
    "Replace the CA in the trusted file. If no certificate needs it any more, remove it.",
    "tls.md#rotate-the-ca",
];

/// A problem, and what completes its title after the member's name.
type Finding = (Kind, String);

/// Lists the problems of a member of `cluster`. Only its alarms are critical.
pub(crate) fn problems(member: &Member, cluster: &MembersResponse) -> Vec<Problem> {
    let name = display_name(member.id, &member.name);
    let problem = |([state, label, advice, page], details): Finding| Problem {
        member: member.id,
        label: label.to_owned(),
        ..warning(state, format!("{name} {details}"), advice, &format!("operations/{page}"))
    };

    let alarms = member.alarms.iter().map(|name| problem(alarm(name, member)));
    let mut problems: Vec<_> = alarms.map(|alarm| Problem { is_critical: true, ..alarm }).collect();

    let findings = match &member.status {
        Some(status) => examine(member, status, cluster),
        None => was_asked(member, cluster).then(|| silence(member)).into_iter().collect(),
    };
    for mut warning in findings.into_iter().map(problem) {
        if member.is_read_replica {
            // A state such as "Disk full" would seem to describe the whole cluster.
            warning.state = "Replica degraded".to_owned();
        }
        problems.push(warning);
    }
    problems
}

fn alarm(name: &str, member: &Member) -> Finding {
    let is_full = member.status.iter().any(|status| has_cause(status, Cause::Space));
    let (kind, meaning) = match name {
        "NOSPACE" if is_full => (NO_SPACE, ", because its disk is full. The cluster rejects puts"),
        "NOSPACE" => (NO_SPACE, ", so the cluster rejects puts"),
        "CORRUPT" => (CORRUPT, ": its data differs from that of the other members"),
        _ => (OTHER_ALARM, ""),
    };
    (kind, format!("has an active {name} alarm{meaning}"))
}

fn silence(member: &Member) -> Finding {
    if member.name.is_empty() {
        return (NEVER_STARTED, "was added, but has never started".to_owned());
    }
    let kind = if member.is_read_replica { SILENT_REPLICA } else { SILENT };
    (kind, format!("is not responding: {}", member.failure))
}

fn examine(member: &Member, status: &MemberStatus, cluster: &MembersResponse) -> Vec<Finding> {
    let mut findings = degradation(status);
    if !status.waits_for.is_empty() {
        findings.push((NOT_READY, format!("serves no clients: {}", status.waits_for)));
    }

    for dial in &status.dial_errors {
        // Report a dial error only if the other member has responded. Otherwise it may simply have
        // stopped.
        if let Some((other, _)) = statuses(cluster).find(|(other, _)| other.id == dial.member) {
            let urls = other.peer_urls.join(",");
            let other = display_name(other.id, &other.name);
            let details = format!("cannot open connections to {other} at {urls}: {}", dial.error);
            findings.push((BLOCKED, details));
        }
    }
    let lag = lag(status, cluster);
    if lag > MAX_LAG {
        findings.push((LAGGING, format!("is {lag} entries behind")));
    }
    if !member.alarms.iter().any(|alarm| alarm == "NOSPACE") {
        findings.extend(space(status));
    }
    findings.extend(status.expiries.iter().filter_map(expiry));
    findings
}

/// What the member's own diagnosis says, except for a lack of space.
fn degradation(status: &MemberStatus) -> Vec<Finding> {
    let Some(diagnosis) = &status.diagnosis else { return Vec::new() };
    let hearing = format!(
        "takes {} to hear from a majority; the others take {}",
        delay(diagnosis.quorum_delay_us()),
        delay(diagnosis.usual_quorum_delay_us())
    );

    let describe = |cause| match cause {
        Cause::Damage => Some((DAMAGED, "has damaged data".to_owned())),
        Cause::HungDisk => Some((HUNG_DISK, "cannot sync its log".to_owned())),
        Cause::Disk => {
            let own = delay(diagnosis.sync_delay_us());
            let usual = delay(diagnosis.usual_sync_delay_us());
            Some((SLOW_DISK, format!("takes {own} to sync its log; the others take {usual}")))
        }
        Cause::Cpu => {
            let wait = delay(diagnosis.scheduling_delay_us());
            Some((SHORT_OF_CPU, format!("waits {wait} for a CPU, and {hearing}")))
        }
        Cause::Network => Some((SLOW_NETWORK, hearing.clone())),
        Cause::Space | Cause::Unspecified => None,
    };
    let mut findings: Vec<_> = diagnosis.causes().filter_map(describe).collect();

    if is_stalled(status) && !has_cause(status, Cause::HungDisk) {
        findings.push((STALLED, "cannot get its writes committed".to_owned()));
    }
    findings
}

fn space(status: &MemberStatus) -> Vec<Finding> {
    let mut findings = Vec::new();
    let (used, quota) = (status.quota_used_bytes, status.quota_bytes);
    if quota > 0 && used as f64 > MAX_QUOTA_SHARE * quota as f64 {
        let details = format!("uses {} of its quota of {}", format_size(used), format_size(quota));
        findings.push((NEAR_QUOTA, details));
    }

    let free = format_size(status.free_disk_bytes());
    if has_cause(status, Cause::Space) {
        let details = format!("has no room for more data, with {free} of free disk space");
        findings.push((DISK_FULL, details));
    } else if status.free_disk_bytes.is_some_and(|free| free < MIN_FREE_BYTES) {
        findings.push((LOW_ON_DISK, format!("has only {free} of free disk space")));
    }
    findings
}

fn expiry(expiry: &Expiry) -> Option<Finding> {
    let when = match expiry.remaining_seconds.div_euclid(DAY_SECONDS) {
        ..0 => "has expired".to_owned(),
        0 => "expires within a day".to_owned(),
        days @ ..MIN_VALID_DAYS => format!("expires within {} days", days + 1),
        _ => return None,
    };
    let port = &expiry.port;
    Some(if expiry.is_ca {
        (CA, format!("trusts a CA on its {port} port that {when}"))
    } else {
        (CERTIFICATE, format!("has a certificate on its {port} port that {when}"))
    })
}

/// Formats a delay with two significant digits. More would only flicker from poll to poll.
fn delay(micros: u64) -> String {
    let step = 10_u64.pow(micros.max(10).ilog10() - 1);
    match (micros.saturating_add(step / 2) / step * step) as f64 {
        micros @ 1e6.. => format!("{} s", micros / 1e6),
        micros => format!("{} ms", micros / 1e3),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_has_two_significant_digits() {
        let delays = [0, 7, 1_234, 99_600, 996_000, 12_345_678].map(delay);
        assert_eq!(delays, ["0 ms", "0.007 ms", "1.2 ms", "100 ms", "1 s", "12 s"]);
    }
}
