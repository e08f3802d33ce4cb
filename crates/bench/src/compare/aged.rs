//! The steps of the load `aged`, which measures calls on a store that is mostly history and deleted
//! keys. `kubebench/aged.go` describes that store.
//!
//! Three stores follow each other. The first two show what the same calls cost without a past:
//!
//! ```text
//! small values    HashKV
//! fresh store     the live keys: calls   plus a key for each old version: HashKV, backup
//! aged store      calls   restart   calls   compaction   calls   restart   calls   defragmentation
//! ```
//!
//! A call is repeated for a fixed time. Its CPU time is then many clock ticks on a fast server, and
//! the load still ends soon on a slow one. All sizes in this file are for a scale of 1.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::CompareError;
use super::generators::{OperationReport, total_cpu};
use super::loads::{Load, RESUME_ROW};
use super::results::Metric;
use super::steps::{CPU_TICK, Runner, START_TIMEOUT};

/// The number of old versions of the busy keys.
const VERSIONS: u64 = 1_000_000;
/// The number of deleted keys, each of which had its own lease.
const DELETED_KEYS: u64 = 100_000;
/// The number of values in the store of small values.
const SMALL_VALUES: u64 = 200_000;

/// For how long a call is repeated.
const REPEAT_SECONDS: u64 = 2;
/// The least such time at any scale.
const MIN_REPEAT_TIME: Duration = Duration::from_millis(400);
/// For how long a member must be quiet. Its background work may pause, or start with a delay.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// The name of a row, and the operation of `kubebench` that it measures.
type Call = (&'static str, &'static str);

/// The calls that read a single key, or none.
const LOOKUPS: [Call; 5] = [
    ("get", "get-busy"),
    ("get at an old revision", "get-busy-old"),
    ("list of leases", "list-leases"),
    ("TTL of a lease", "lease-ttl"),
    ("status", "status"),
];

/// The calls that read a range. After a compaction, they must cost about as much as without a past.
const SCANS: [Call; 8] = [
    ("list", "list-busy"),
    ("list at an old revision", "list-busy-old"),
    ("list in pages", "list-busy-pages"),
    ("list of keys only", "list-busy-keys"),
    ("count", "count-busy"),
    ("empty queue", "poll-queue"),
    ("queue at an old revision", "poll-queue-old"),
    ("contended lock", "lock"),
];

/// The calls that read every version. They must cost about as much as with as many different keys.
const FULL_READS: [Call; 2] = [("HashKV", "hash"), ("backup", "backup")];

/// The watches that need the history.
const REPLAYS: [Call; 2] = [
    ("watch of a prefix from the start", "watch-busy-prefix"),
    ("watch of a key from an old revision", "watch-busy-key"),
];

/// The CPU time per call in µs, by operation.
type Costs = BTreeMap<&'static str, f64>;

impl Runner<'_> {
    /// Runs the whole load.
    pub(super) async fn aged(&mut self) -> Result<(), CompareError> {
        let past = format!(
            "--versions={} --deleted-keys={} --writers=32",
            self.count(VERSIONS),
            self.count(DELETED_KEYS)
        );
        let unbounded = Costs::new();

        self.hash_small_values()?;

        self.replace_cluster().await?;
        self.target.operation("put-live", "")?;
        // This removes nothing, but gives the calls at an old revision one to read.
        self.target.operation("compact", "")?;
        self.settle("no past", QUIET_TIME)?;
        let fresh_scans = self.calls(&SCANS, "no past", &unbounded)?;
        self.time_until_quiet("fill, different keys", "put-distinct", &past)?;
        let fresh_full_reads = self.calls(&FULL_READS, "different keys", &unbounded)?;

        self.replace_cluster().await?;
        self.time_until_quiet("fill, aged", "put-past", &past)?;
        self.calls_with_history("aged", &fresh_full_reads)?;

        self.restart("restart, aged").await?;
        self.resume_watchers()?;
        self.calls_with_history("restarted", &fresh_full_reads)?;

        self.time_until_quiet("compaction, aged", "compact", "")?;
        self.calls_without_history("compacted", &fresh_scans)?;

        // The contended lock has left a past of its own.
        self.target.operation("compact", "")?;
        self.restart("restart, compacted").await?;
        self.calls_without_history("compacted and restarted", &fresh_scans)?;
        self.time_until_quiet("defragmentation, compacted", "defragment", "")
    }

    fn hash_small_values(&mut self) -> Result<(), CompareError> {
        let name = "HashKV, small values";
        let values = self.count(SMALL_VALUES);
        self.target.operation("put-keys", &format!("--keys={values} --writers=8"))?;
        self.settle(name, QUIET_TIME)?;

        let report = self.repeat("hash")?;
        let figures = [(Metric::CpuPerValue, cpu_us_per_call(&report) / values as f64)];
        self.sample.add(name, &figures, &report.problems);
        Ok(())
    }

    fn calls_with_history(&mut self, state: &str, fresh: &Costs) -> Result<(), CompareError> {
        self.calls(&[&LOOKUPS[..], &SCANS, &FULL_READS, &REPLAYS].concat(), state, fresh)?;
        // A member may still be busy with the last watch.
        self.settle(state, QUIET_TIME)
    }

    fn calls_without_history(&mut self, state: &str, fresh: &Costs) -> Result<(), CompareError> {
        self.calls(&[&LOOKUPS[..], &SCANS, &FULL_READS].concat(), state, fresh)?;
        Ok(())
    }

    /// Adds a row for each call. Those that `fresh` has are also compared with it.
    fn calls(&mut self, calls: &[Call], state: &str, fresh: &Costs) -> Result<Costs, CompareError> {
        let mut costs = Costs::new();
        for &(name, operation) in calls {
            let report = self.repeat(operation)?;
            let cpu_us = cpu_us_per_call(&report);

            let mut figures = vec![(Metric::CpuPerRequest, cpu_us)];
            if let Some(fresh_us) = fresh.get(operation) {
                figures.push((Metric::CpuOverFreshStore, cpu_us / fresh_us));
            }
            self.sample.add(&format!("{name}, {state}"), &figures, &report.problems);
            costs.insert(operation, cpu_us);
        }
        Ok(costs)
    }

    fn resume_watchers(&mut self) -> Result<(), CompareError> {
        let flags = format!("{} --duration=2s", self.target.pids_flag());
        let report = self.target.operation("resume-watchers", &flags)?.report;
        let cpu = Duration::from_secs_f64(report.cpu_seconds);
        self.add_times(RESUME_ROW, report.seconds, cpu, &report.problems);

        let during = &report.list_during;
        let figures = [
            (Metric::P50, during.p50_ms),
            (Metric::P99, during.p99_ms),
            (Metric::MedianSlowdown, during.p50_ms / report.list_before.p50_ms),
        ];
        self.sample.add("another client's list, meanwhile", &figures, &[]);
        self.settle(RESUME_ROW, QUIET_TIME)
    }

    /// Times the start until the member serves reads. Its CPU time counts until it is quiet.
    async fn restart(&mut self, name: &str) -> Result<(), CompareError> {
        self.cluster.process(0).stop(START_TIMEOUT)?;

        let start = Instant::now();
        self.cluster.spawn()?;
        self.cluster.ready(START_TIMEOUT).await?;
        let seconds = start.elapsed().as_secs_f64();

        self.target.pids = self.cluster.pids();
        self.settle(name, QUIET_TIME)?;
        self.add_times(name, seconds, total_cpu(&self.target.pids)?, &[]);
        Ok(())
    }

    /// Times an operation. Its CPU time includes the background work that follows it.
    fn time_until_quiet(
        &mut self,
        name: &str,
        operation: &str,
        flags: &str,
    ) -> Result<(), CompareError> {
        let before = total_cpu(&self.target.pids)?;
        let report = self.target.operation(operation, flags)?.report;
        self.settle(name, QUIET_TIME)?;

        let cpu = total_cpu(&self.target.pids)?.saturating_sub(before);
        self.add_times(name, report.seconds, cpu, &report.problems);
        Ok(())
    }

    fn repeat(&self, operation: &str) -> Result<OperationReport, CompareError> {
        let time_ms = self.seconds(REPEAT_SECONDS).max(MIN_REPEAT_TIME).as_millis();
        let flags = format!("{} --repeat-for={time_ms}ms", self.target.pids_flag());
        Ok(self.target.operation(operation, &flags)?.report)
    }

    /// Continues with an empty store. The previous member is killed, and its data deleted.
    async fn replace_cluster(&mut self) -> Result<(), CompareError> {
        let next = Self::start(self.comparison, self.side, Load::Aged).await?;
        self.cluster = next.cluster;
        self.target = next.target;
        Ok(())
    }
}

/// Never 0, since other costs are divided by it.
fn cpu_us_per_call(report: &OperationReport) -> f64 {
    report.cpu_seconds.max(CPU_TICK.as_secs_f64()) * 1e6 / report.repetitions
}
