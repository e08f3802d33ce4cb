//! The steps of the loads `large` and `huge`, which put many gigabytes of pods on one member.
//!
//! ```text
//!         live values   history   then
//! large       4 GB       4 GB     start of a backup, compaction under load, defragmentation
//! huge       30 GB       3 GB     reads, HashKV, start of a backup, compaction under load, kill -9,
//!                                 a check of every value
//! ```
//!
//! Half of each value is random, so the values compress to about half their size. No backup is
//! saved. All sizes in this file are for a scale of 1.

use std::collections::HashSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io, thread};

use super::CompareError;
use super::generators::OperationReport;
use super::loads::FIRST_BYTE_ROW;
use super::results::Metric;
use super::steps::{FIXED_RATE, MAX_MACHINE_BUSY, Runner};

/// The mean size of a pod.
const POD_BYTES: u64 = 16_000;
/// The number of pods in the large store, each of which has two versions.
const LARGE_PODS: u64 = 250_000;
/// The number of pods in the huge store. One in ten has two versions.
const HUGE_PODS: u64 = 30_000_000_000 / POD_BYTES;

/// The number of tiny puts after the large store has been filled. etcd keeps its last 5,000 log
/// entries in memory, and up to 10,000 on disk. These puts replace the unusually large entries of
/// the fill, which would otherwise take gigabytes of both.
const TINY_PUTS: u64 = 12_000;
/// The pause after those puts. etcd deletes its obsolete log files only every 30 s, and would
/// otherwise delete gigabytes of them during the measured writes.
const LOG_PURGE_SECONDS: u64 = 35;

/// How long the point reads last, and the writes before and after a compaction.
const PHASE_SECONDS: u64 = 15;

impl Runner<'_> {
    /// Runs the load `large`.
    pub(super) fn large_store(&mut self) -> Result<(), CompareError> {
        let pods = self.pod_flags(LARGE_PODS);
        self.target.operation("put-pods", &format!("{pods} --seed=1"))?;
        self.target.operation("put-pods", &pods)?;
        self.target.benchmark(&format!("--clients=100 put --total={}", self.count(TINY_PUTS)))?;
        thread::sleep(self.seconds(LOG_PURGE_SECONDS));
        self.settle("8 GB")?;

        // The backup comes first, while the store has its full size.
        self.start_backup(FIRST_BYTE_ROW)?;
        self.compact_under_load("8 GB", &pods)?;
        self.settle("8 GB, compacted")?;
        self.add_disk_space("8 GB, compacted")?;

        // The compaction alone may have left either server with the work of freeing the space.
        self.time_operation("8 GB, defragmentation", "defragment", "")?;
        self.add_disk_space("8 GB, defragmented")
    }

    /// Runs the load `huge`.
    pub(super) async fn huge_store(&mut self) -> Result<(), CompareError> {
        let history = format!("{} --seed=1", self.pod_flags(HUGE_PODS / 10));
        self.target.operation("put-pods", &history)?;
        self.settle("3 GB of history")?;

        let pods = self.pod_flags(HUGE_PODS);
        self.time_with_memory("30 GB, fill", "put-pods", &pods)?;
        self.add_disk_space("30 GB, with the history")?;

        self.point_reads("30 GB, gets of random pods", &pods)?;
        self.time_with_memory("30 GB, list in pages of 10,000", "list", &pods)?;
        self.time_with_memory("30 GB, HashKV", "hash", &pods)?;
        self.start_backup("30 GB, first byte of a backup")?;

        let report = self.compact_under_load("30 GB", &pods)?;
        let figures = [(Metric::Time, report.seconds), (Metric::PeakMemory, report.peak_memory_mb)];
        self.sample.add("30 GB, compaction", &figures, &[]);

        // The member gets no rest before it is killed, so it has recent writes to recover.
        self.cluster.kill()?;
        self.time_start("30 GB, restart after kill -9").await?;
        self.time_with_memory(
            "30 GB, check of every value",
            "verify-pods",
            &self.pod_flags(HUGE_PODS),
        )?;
        self.add_disk_space("30 GB, compacted")
    }

    fn point_reads(&mut self, name: &str, pods: &str) -> Result<(), CompareError> {
        let run = self.target.operation("get-pods", pods)?;
        let report = run.report;
        let figures = [
            (Metric::Rate, report.read.count / report.seconds),
            (Metric::CpuPerRequest, run.cpu.as_secs_f64() * 1e6 / report.read.count),
            (Metric::P50, report.read.p50_ms),
            (Metric::P99, report.read.p99_ms),
            (Metric::PeakMemory, report.peak_memory_mb),
        ];
        self.sample.add(name, &figures, &report.problems);
        Ok(())
    }

    fn start_backup(&mut self, name: &str) -> Result<(), CompareError> {
        let report = self.target.operation("start-backup", "")?.report;
        self.sample.add(name, &[(Metric::Time, report.seconds)], &report.problems);
        self.settle(name)
    }

    /// Compacts the whole history while pods are updated at a fixed rate.
    fn compact_under_load(
        &mut self,
        store: &str,
        pods: &str,
    ) -> Result<OperationReport, CompareError> {
        let flags = format!("{pods} --rate={FIXED_RATE}");
        let report = self.target.operation("compact-under-load", &flags)?.report;

        let before = report.write_before.p99_ms;
        let during = report.write_during.p99_ms;
        let rows = [
            ("writes before a compaction", &[(Metric::P99, before)][..]),
            (
                "writes during a compaction",
                &[(Metric::P99, during), (Metric::Slowdown, during / before)],
            ),
            ("writes after a compaction", &[(Metric::P99, report.write_after.p99_ms)]),
        ];
        for (name, figures) in rows {
            let name = format!("{store}, {name}");
            self.sample.add(&name, figures, &[]);
            if report.machine_busy > MAX_MACHINE_BUSY {
                self.sample.mark_saturated(|step, _| step == name);
            }
        }

        self.sample.add(&format!("{store}, writes"), &[], &report.problems);
        Ok(report)
    }

    fn time_with_memory(
        &mut self,
        name: &str,
        operation: &str,
        flags: &str,
    ) -> Result<(), CompareError> {
        let run = self.target.operation(operation, flags)?;
        self.finish_step(name, run.report.seconds, run.cpu, &run.report.problems)?;
        self.sample.add(name, &[(Metric::PeakMemory, run.report.peak_memory_mb)], &[]);
        Ok(())
    }

    fn add_disk_space(&mut self, name: &str) -> Result<(), CompareError> {
        let directory = self.cluster.directory();
        let bytes = size_of_files(directory, &mut HashSet::new())
            .map_err(|error| CompareError::file(directory, &error))?;
        self.sample.add(name, &[(Metric::DiskSpace, bytes as f64 / 1e9)], &[]);
        Ok(())
    }

    /// The flags of every operation on a store with this many pods. They name the running member.
    fn pod_flags(&self, pods: u64) -> String {
        format!(
            "--pods={} --pod-bytes={POD_BYTES} --writers=8 --page-size=10000 --duration={}ms {}",
            self.count(pods),
            self.seconds(PHASE_SECONDS).as_millis(),
            self.target.pids_flag(),
        )
    }
}

/// The total size of the files below a directory. A file that is deleted meanwhile does not count.
///
/// A snapshot consists of hard links to the files of the state. `seen` collects the inodes, so that
/// such a file counts only once.
fn size_of_files(directory: &Path, seen: &mut HashSet<u64>) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() {
            bytes += size_of_files(&entry.path(), seen)?;
        } else if seen.insert(metadata.ino()) {
            bytes += metadata.len();
        }
    }
    Ok(bytes)
}

#[test]
fn a_file_with_two_links_counts_once() -> io::Result<()> {
    let directory = tempfile::tempdir()?;
    let path = |name| directory.path().join(name);
    fs::create_dir(path("snapshot"))?;
    fs::write(path("table"), [0; 100])?;
    fs::write(path("snapshot/manifest"), [0; 7])?;
    fs::hard_link(path("table"), path("snapshot/table"))?;

    assert_eq!(size_of_files(directory.path(), &mut HashSet::new())?, 107);
    Ok(())
}
