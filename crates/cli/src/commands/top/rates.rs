//! Computes each member's rates and latencies from its counters in two consecutive polls.

use std::collections::BTreeMap;

use balsa_proto::balsa::monitor::v1::member_status::Role;
use balsa_proto::balsa::monitor::v1::{
    ClientLoad, Durations, Member, MemberStatus, MembersResponse, Prefix, PrefixesResponse,
};

/// Remembers the last status of each member.
#[derive(Default)]
pub(crate) struct Rates {
    earlier: BTreeMap<u64, MemberStatus>,
}

/// The cluster as of one poll.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Cluster {
    pub id: u64,
    /// A sentence for each problem, worst first.
    pub problems: Vec<String>,
    /// Sorted by member ID.
    pub members: Vec<MemberView>,
    /// The busiest identities of all members, with the heaviest load first.
    pub clients: Vec<ClientLoad>,
}

/// A member and its activity.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct MemberView {
    pub id: u64,
    pub name: String,
    pub alarms: Vec<String>,
    /// Its last status, or why it did not respond.
    pub status: Result<StatusView, String>,
}

/// The status of a member.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct StatusView {
    pub role: Role,
    pub term: u64,
    pub revision: i64,
    /// How many committed entries it has not applied; `None` without a leader.
    pub lag: Option<u64>,
    pub keys: u64,
    pub state_bytes: u64,
    pub quota_used_bytes: u64,
    pub quota_bytes: u64,
    pub free_disk_bytes: Option<u64>,
    /// The member's activity since the previous poll. It is `None` at the first poll, and after the
    /// member has restarted.
    pub recent: Option<Activity>,
    /// Its busiest clients.
    pub clients: Vec<ClientLoad>,
}

/// A member's rates (per second) and latencies since the previous poll.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Activity {
    pub writes: f64,
    pub reads: f64,
    pub received_bytes: f64,
    pub sent_bytes: f64,
    /// Revisions that this member has applied per second. This includes writes that clients sent to
    /// other members.
    pub revisions: f64,
    pub write_time: Option<Quantiles>,
    pub read_time: Option<Quantiles>,
    pub sync_time: Option<Quantiles>,
}

/// The p50 and p99 latencies, in microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quantiles {
    pub p50: u64,
    pub p99: u64,
}

impl Rates {
    /// Builds the view of the cluster from the response to a poll. Each member's rates are computed
    /// by comparing its counters with those from its previous response.
    pub(crate) fn update(&mut self, response: MembersResponse) -> Cluster {
        let verdict = balsa_health::diagnose(&response, None);
        let asked =
            response.members.iter().filter(|member| balsa_health::was_asked(member, &response));
        let members = asked.map(|member| {
            let lag = member.status.as_ref().map(|status| balsa_health::lag(status, &response));
            self.member(member.clone(), lag.filter(|_| verdict.leader != 0))
        });
        let mut members: Vec<MemberView> = members.collect();
        members.sort_by_key(|member| member.id);
        self.earlier.retain(|id, _| members.iter().any(|member| member.id == *id));

        let problems = verdict.problems.into_iter().map(|problem| problem.title).collect();
        let clients = balsa_health::busiest_clients(&response);
        Cluster { id: response.cluster, problems, members, clients }
    }

    fn member(&mut self, member: Member, lag: Option<u64>) -> MemberView {
        let Member { id, name, alarms, status, failure, .. } = member;
        let Some(now) = status else {
            return MemberView { id, name, alarms, status: Err(failure) };
        };

        let view = StatusView {
            role: now.role(),
            clients: now.clients.clone(),
            term: now.term,
            revision: now.revision,
            lag,
            keys: now.keys,
            state_bytes: now.state_bytes,
            quota_used_bytes: now.quota_used_bytes,
            quota_bytes: now.quota_bytes,
            free_disk_bytes: now.free_disk_bytes,
            recent: self.earlier.get(&id).and_then(|earlier| recent(earlier, &now)),
        };

        self.earlier.insert(id, now);
        MemberView { id, name, alarms, status: Ok(view) }
    }
}

/// A member's activity between two samples. `None` if it restarted in between.
fn recent(earlier: &MemberStatus, now: &MemberStatus) -> Option<Activity> {
    let micros = now.uptime_us.checked_sub(earlier.uptime_us).filter(|micros| *micros > 0)?;
    let rate = |count: u64| count as f64 * 1e6 / micros as f64;
    let grown = |earlier: u64, now: u64| rate(now.saturating_sub(earlier));
    let writes = new_durations(earlier.writes.as_ref(), now.writes.as_ref());
    let reads = new_durations(earlier.reads.as_ref(), now.reads.as_ref());
    let syncs = new_durations(earlier.log_syncs.as_ref(), now.log_syncs.as_ref());

    Some(Activity {
        writes: rate(writes.values().sum()),
        reads: rate(reads.values().sum()),
        received_bytes: grown(earlier.received_bytes, now.received_bytes),
        sent_bytes: grown(earlier.sent_bytes, now.sent_bytes),
        revisions: rate(u64::try_from(now.revision - earlier.revision).unwrap_or(0)),
        write_time: quantiles(&writes),
        read_time: quantiles(&reads),
        sync_time: quantiles(&syncs),
    })
}

/// The per-bucket counts added to a histogram between two samples.
fn new_durations(earlier: Option<&Durations>, now: Option<&Durations>) -> BTreeMap<u64, u64> {
    let buckets = |durations: Option<&Durations>| -> BTreeMap<u64, u64> {
        let buckets = durations.map(|durations| durations.buckets.as_slice()).unwrap_or_default();
        buckets.iter().map(|bucket| (bucket.up_to_us, bucket.count)).collect()
    };
    let earlier = buckets(earlier);
    let mut now = buckets(now);
    for (up_to_us, count) in &mut now {
        *count = count.saturating_sub(earlier.get(up_to_us).copied().unwrap_or(0));
    }
    now
}

fn quantiles(buckets: &BTreeMap<u64, u64>) -> Option<Quantiles> {
    let all: u64 = buckets.values().sum();
    let quantile = |percent: u64| {
        let mut left = (all * percent).div_ceil(100);
        let holds = |(_, count): &(&u64, &u64)| {
            let is_here = left <= **count;
            left = left.saturating_sub(**count);
            is_here
        };
        buckets.iter().find(holds).map(|(up_to_us, _)| *up_to_us)
    };

    if all == 0 {
        return None;
    }
    Some(Quantiles { p50: quantile(50)?, p99: quantile(99)? })
}

impl Cluster {
    /// The leader, if it responded.
    pub(crate) fn leader(&self) -> Option<(&MemberView, &StatusView)> {
        let leaders = self.responding().filter(|(_, status)| status.role == Role::Leader);
        leaders.max_by_key(|(_, status)| status.term)
    }

    /// The members that responded.
    pub(crate) fn responding(&self) -> impl Iterator<Item = (&MemberView, &StatusView)> {
        self.members.iter().filter_map(|member| Some((member, member.status.as_ref().ok()?)))
    }

    /// The cluster's write rate, in revisions per second.
    pub(crate) fn revisions(&self) -> Option<f64> {
        let first = self.leader().or_else(|| self.responding().next());
        Some(first?.1.recent.as_ref()?.revisions)
    }
}

/// A prefix and its share of the total.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PrefixView {
    /// The prefix, with terminal control characters escaped.
    pub prefix: String,
    pub keys: u64,
    /// In the space table, the size of the prefix's keys in bytes. In the writes table, their
    /// changes per second, or `None` if the rate is unknown.
    pub amount: Option<f64>,
    /// In the space table, the size of the keys' older versions in bytes.
    pub history_bytes: u64,
    /// The share of the total, including the history, from 0 to 1.
    pub part: f64,
}

/// The prefixes that take the most space.
pub(crate) fn space(response: &PrefixesResponse) -> Vec<PrefixView> {
    let Some(space) = &response.space else { return Vec::new() };
    views(&space.prefixes, space.bytes + space.history_bytes, |bytes| Some(bytes as f64))
}

/// The prefixes that get the most writes.
pub(crate) fn writes(response: &PrefixesResponse) -> Vec<PrefixView> {
    let Some(writes) = &response.writes else { return Vec::new() };
    let seconds = writes.period_ms as f64 / 1e3;
    let rate = |changes| (seconds > 0.0).then(|| changes as f64 / seconds);
    views(&writes.prefixes, writes.changes, rate)
}

fn views(prefixes: &[Prefix], all: u64, amount: impl Fn(u64) -> Option<f64>) -> Vec<PrefixView> {
    let view = |prefix: &Prefix| PrefixView {
        prefix: printable(&prefix.prefix),
        keys: prefix.keys,
        amount: amount(prefix.amount),
        history_bytes: prefix.history_bytes,
        part: (prefix.amount + prefix.history_bytes) as f64 / all.max(1) as f64,
    };
    prefixes.iter().map(view).collect()
}

/// Formats a key, escaping unprintable characters and invalid UTF-8.
fn printable(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' | '\'' => text.push(character),
                _ => text.extend(character.escape_debug()),
            }
        }
        text += &chunk.invalid().escape_ascii().to_string();
    }
    text
}

#[cfg(test)]
mod tests {
    use balsa_proto::balsa::monitor::v1::durations::Bucket;

    use super::*;

    fn durations(buckets: &[(u64, u64)]) -> Option<Durations> {
        let bucket = |&(up_to_us, count): &(u64, u64)| Bucket { up_to_us, count };
        Some(Durations { buckets: buckets.iter().map(bucket).collect() })
    }

    fn response(status: MemberStatus) -> MembersResponse {
        let member = Member { id: 1, status: Some(status), ..Member::default() };
        MembersResponse { members: vec![member], ..MembersResponse::default() }
    }

    fn recent_of(cluster: &Cluster) -> Option<&Activity> {
        cluster.members[0].status.as_ref().expect("member has a status").recent.as_ref()
    }

    #[test]
    fn rates_are_computed_from_two_samples() {
        let mut rates = Rates::default();
        let first = MemberStatus {
            uptime_us: 1_000_000,
            revision: 10,
            sent_bytes: 100,
            writes: durations(&[(200, 5)]),
            ..MemberStatus::default()
        };
        assert_eq!(recent_of(&rates.update(response(first.clone()))), None);
        let second = MemberStatus {
            uptime_us: 3_000_000,
            revision: 210,
            sent_bytes: 300,
            writes: durations(&[(100, 98), (200, 6), (900, 1)]),
            ..MemberStatus::default()
        };
        let cluster = rates.update(response(second));
        let recent = recent_of(&cluster).expect("rates after two samples");
        assert_eq!((recent.writes, recent.revisions, recent.sent_bytes), (50.0, 100.0, 100.0));
        assert_eq!(recent.write_time, Some(Quantiles { p50: 100, p99: 200 }));
        assert_eq!((recent.reads, recent.read_time), (0.0, None));
        let restarted = MemberStatus { uptime_us: 5, ..first };
        assert_eq!(recent_of(&rates.update(response(restarted))), None);
    }

    #[test]
    fn lag_is_measured_against_the_newest_leader() {
        let member = |id, role: Role, term, commit_index, applied_index| Member {
            id,
            status: Some(MemberStatus {
                role: role.into(),
                term,
                commit_index,
                applied_index,
                ..MemberStatus::default()
            }),
            ..Member::default()
        };
        let gone = Member { id: 4, failure: "gone".to_owned(), ..Member::default() };
        let members = vec![
            member(3, Role::Leader, 7, 90, 90),
            member(2, Role::Leader, 8, 100, 99),
            member(1, Role::Follower, 8, 70, 60),
            gone,
        ];
        let response = MembersResponse { members, ..MembersResponse::default() };
        let cluster = Rates::default().update(response);
        let lags: Vec<_> =
            cluster.responding().map(|(member, status)| (member.id, status.lag)).collect();
        assert_eq!(lags, [(1, Some(40)), (2, Some(1)), (3, Some(10))]);
        assert_eq!(cluster.leader().expect("cluster has a leader").0.id, 2);
        assert_eq!(cluster.members[3].status, Err("gone".to_owned()));
    }

    #[test]
    fn keys_cannot_control_the_terminal() {
        assert_eq!(printable(b"/a'\"\\\x1b[2J\n\xff\xc3"), r#"/a'"\\\u{1b}[2J\n\xff\xc3"#);
        assert_eq!(printable("grün/\u{202e}x".as_bytes()), "grün/\\u{202e}x");
    }
}
