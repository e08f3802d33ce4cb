//! The steps of the load `aged`, which measures calls on a store that is mostly history and deleted
//! keys. `kubebench/aged.go` describes that store.
//!
//! There are four stores. Two of them show what the same calls cost without a past:
//!
//! ```text
//! small values    HashKV
//! no past         only the live keys: lists, the queue, the lock
//! different keys  a key for each old version too: HashKV, backup
//! aged store      calls   restart   calls   compaction   calls   restart   calls   defragmentation
//! ```
//!
//! Those two keep running, and each serves a call right before the aged store does. The machine's
//! speed drifts too much for a comparison with what was measured minutes earlier.
//!
//! A call is repeated for a fixed time. Its CPU time is then many clock ticks on a fast server, and
//! the load still ends soon on a slow one. All sizes in this file are for a scale of 1.

use std::mem::replace;
use std::time::Duration;

use balsa_testkit::process::Cluster;

use super::CompareError;
use super::generators::{OperationReport, Target};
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
const FULL_READS: [Call; 2] = [HASH, ("backup", "backup")];
const HASH: Call = ("HashKV", "hash");

/// The watches that need the history.
const REPLAYS: [Call; 2] = [
    ("watch of a prefix from the start", "watch-busy-prefix"),
    ("watch of a key from an old revision", "watch-busy-key"),
];

/// A store without a past, and the calls that are compared with it.
type Reference<'a> = (&'a Target, &'a [Call]);

/// The limit on a row's CPU time, relative to etcd's. It is the same in every state of the store.
pub(super) fn max_cpu_ratio(row: &str) -> Option<f64> {
    match row.split_once(", ")?.0 {
        "list" | "list in pages" | "list of keys only" | "count" => Some(1.0),
        "list at an old revision" | "HashKV" => Some(3.0),
        _ => None,
    }
}

/// Whether Balsa does not reliably stay within [`max_cpu_ratio`] in this row.
pub(super) fn misses_cpu_target(row: &str) -> bool {
    matches!(
        row.split_once(", "),
        Some(("list at an old revision" | "HashKV", "aged" | "restarted"))
    )
}

impl Runner<'_> {
    /// Runs the whole load.
    pub(super) async fn aged(&mut self) -> Result<(), CompareError> {
        let past = format!(
            "--versions={} --deleted-keys={} --writers=32",
            self.count(VERSIONS),
            self.count(DELETED_KEYS)
        );

        self.hash_small_values()?;

        self.replace_cluster().await?;
        self.target.operation("put-live", "")?;
        // This removes nothing, but gives the calls at an old revision one to read.
        self.target.operation("compact", "")?;
        self.settle("no past")?;
        self.calls(&SCANS, "no past", None)?;

        let (_running, no_past) = self.replace_cluster().await?;
        self.target.operation("put-live", "")?;
        self.time_operation("fill, different keys", "put-distinct", &past)?;
        self.calls(&FULL_READS, "different keys", None)?;

        let (_running, different_keys) = self.replace_cluster().await?;
        self.time_operation("fill, aged", "put-past", &past)?;
        self.calls_with_history("aged", &different_keys)?;

        self.restart("restart, aged").await?;
        self.resume_watchers()?;
        self.calls_with_history("restarted", &different_keys)?;

        // The contended lock leaves deleted keys in both stores.
        no_past.operation("compact", "")?;
        self.measure_compaction("compaction, aged")?;
        self.calls_without_history("compacted", &no_past)?;

        no_past.operation("compact", "")?;
        self.target.operation("compact", "")?;
        self.restart("restart, compacted").await?;
        self.calls_without_history("compacted and restarted", &no_past)?;

        // A backup copies etcd's whole file, which a compaction alone does not shrink.
        self.time_operation("defragmentation, compacted", "defragment", "")?;
        self.calls(&FULL_READS, "defragmented", None)
    }

    fn hash_small_values(&mut self) -> Result<(), CompareError> {
        let name = "HashKV, small values";
        let values = self.count(SMALL_VALUES);
        self.target.operation("put-keys", &format!("--keys={values} --writers=8"))?;
        self.settle(name)?;

        self.target.warm_up("hash", "")?;
        let report = self.repeat(&self.target, "hash")?;
        let figures = [(Metric::CpuPerValue, cpu_us_per_call(&report) / values as f64)];
        self.sample.add(name, &figures, &report.problems);
        Ok(())
    }

    fn calls_with_history(&mut self, state: &str, fresh: &Target) -> Result<(), CompareError> {
        let calls = [&LOOKUPS[..], &SCANS, &FULL_READS, &REPLAYS].concat();
        self.calls(&calls, state, Some((fresh, &FULL_READS)))?;
        // A member may still be busy with the last watch.
        self.settle(state)
    }

    fn calls_without_history(&mut self, state: &str, fresh: &Target) -> Result<(), CompareError> {
        self.calls(&[&LOOKUPS[..], &SCANS, &[HASH]].concat(), state, Some((fresh, &SCANS)))
    }

    /// Adds a row for each call. Those that `fresh` has are also compared with it.
    fn calls(
        &mut self,
        calls: &[Call],
        state: &str,
        fresh: Option<Reference<'_>>,
    ) -> Result<(), CompareError> {
        // HashKV reads every version.
        self.target.warm_up("hash", "")?;
        if let Some((target, _)) = fresh {
            target.warm_up("hash", "")?;
        }

        for call @ (name, operation) in calls {
            let fresh = fresh.filter(|(_, compared)| compared.contains(call));
            let fresh = fresh.map(|(target, _)| self.repeat(target, operation)).transpose()?;
            let mut report = self.repeat(&self.target, operation)?;
            let cpu_us = cpu_us_per_call(&report);

            let mut figures = vec![(Metric::CpuPerRequest, cpu_us)];
            if let Some(fresh) = fresh {
                figures.push((Metric::CpuOverFreshStore, cpu_us / cpu_us_per_call(&fresh)));
                report.problems.extend(fresh.problems);
            }
            self.sample.add(&format!("{name}, {state}"), &figures, &report.problems);
        }
        Ok(())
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
        self.settle(RESUME_ROW)
    }

    async fn restart(&mut self, name: &str) -> Result<(), CompareError> {
        self.cluster.process(0).stop(START_TIMEOUT)?;
        self.time_start(name).await
    }

    fn repeat(&self, target: &Target, operation: &str) -> Result<OperationReport, CompareError> {
        let time_ms = self.seconds(REPEAT_SECONDS).max(MIN_REPEAT_TIME).as_millis();
        let flags = format!("{} --repeat-for={time_ms}ms", target.pids_flag());
        Ok(target.operation(operation, &flags)?.report)
    }

    /// Continues with an empty store, and returns the previous one. Dropping its cluster kills the
    /// member, and deletes its data.
    async fn replace_cluster(&mut self) -> Result<(Cluster, Target), CompareError> {
        let next = Self::start(self.comparison, self.side, Load::Aged).await?;
        Ok((replace(&mut self.cluster, next.cluster), replace(&mut self.target, next.target)))
    }
}

/// Never 0, since other costs are divided by it.
fn cpu_us_per_call(report: &OperationReport) -> f64 {
    report.cpu_seconds.max(CPU_TICK.as_secs_f64()) * 1e6 / report.repetitions
}
