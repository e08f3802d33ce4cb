//! The durations of operations on the store, under etcd's names.

use std::time::{Duration, SystemTime};

use balsa_kv_service::server::Backend;
use balsa_raft_runtime::telemetry::{Registry, doubling};
use metrics::{Gauge, Histogram};

/// The kind of a KV request, which selects the histogram for its execution time.
#[derive(Clone, Copy, Debug)]
pub(crate) enum KvMethod {
    Range,
    Put,
    DeleteRange,
    Txn,
}

/// One histogram for each operation.
pub(crate) struct OperationMetrics {
    pub hashes: Histogram,
    pub history_hashes: Histogram,
    pub defragmentations: Histogram,
    pub backups: Histogram,
    compactions: Histogram,
    last_compaction: Gauge,
    /// The execution times of requests, indexed by [`KvMethod`]. They are recorded only at the
    /// metrics level `Extensive`, because recording adds work to every request.
    executions: Option<[Histogram; 4]>,
}

impl OperationMetrics {
    pub(crate) fn new(registry: &Registry, extensive: bool) -> OperationMetrics {
        let seconds = |name, help| registry.seconds(name, help, &[]);
        let success = || ("success", "true".to_owned());

        let range = || {
            let help = "The time to read a range, without the time in queues.";
            registry.seconds("etcd_server_range_duration_seconds", help, &[success()])
        };
        let apply = |operation: &str| {
            let help = "The time to apply a write that this member serves.";
            let labels = [("op", operation.to_owned()), success(), ("version", "v3".to_owned())];
            registry.seconds("etcd_server_apply_duration_seconds", help, &labels)
        };

        OperationMetrics {
            hashes: seconds("etcd_mvcc_hash_duration_seconds", "The time to hash the state."),
            history_hashes: seconds(
                "etcd_mvcc_hash_rev_duration_seconds",
                "The time to hash the history up to a revision.",
            ),
            defragmentations: seconds(
                "etcd_disk_backend_defrag_duration_seconds",
                "The time to defragment the state.",
            ),
            backups: seconds(
                "etcd_disk_backend_snapshot_duration_seconds",
                "The time to send a backup to a client.",
            ),
            compactions: registry.histogram(
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "The time that a compaction takes to delete old revisions, in milliseconds.",
                &[],
                // As in etcd, from 100 ms to 14 minutes.
                &doubling(100.0, 14),
            ),
            last_compaction: registry.gauge(
                "etcd_debugging_mvcc_db_compaction_last",
                "When the last compaction finished, as a Unix timestamp; 0 if none since the start.",
                &[],
            ),
            executions: extensive
                .then(|| [range(), apply("Put"), apply("DeleteRange"), apply("Txn")]),
        }
    }

    /// Starts recording the history compactions of the backend's node.
    pub(crate) fn observe_compactions(&self, backend: &Backend) {
        let durations = self.compactions.clone();
        let last = self.last_compaction.clone();
        backend.observe_compactions(move |compaction| {
            durations.record(compaction.took.as_secs_f64() * 1000.0);
            last.set(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as f64);
        });
    }

    /// Records how long the state machine took for a request that succeeded.
    pub(crate) fn record(&self, execution: KvMethod, took: Duration) {
        if let Some(histograms) = &self.executions {
            histograms[execution as usize].record(took);
        }
    }
}
