//! Counters of what happened in a run. A fault that never happened was not tested.

use std::fmt;

macro_rules! counters {
    ($($variant:ident $label:literal),* $(,)?) => {
        /// What a counter counts.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Counter {
            $(#[doc = $label] $variant),*
        }

        impl Counter {
            /// All counters, in the order in which they are printed.
            pub const ALL: &'static [Counter] = &[$(Counter::$variant),*];

            /// What it counts, as it is printed.
            pub fn label(self) -> &'static str {
                match self {
                    $(Counter::$variant => $label),*
                }
            }
        }
    };
}

counters! {
    FrameLost "frames lost",
    FrameDuplicated "frames duplicated",
    ForwardDuplicated "forwarded writes and answers to them duplicated",
    FrameReordered "frames reordered",
    FrameDamaged "frames damaged",
    LinkClogged "links clogged, so that frames are held back for a while",
    LinkSlow "links slowed down",
    LinkCutOneWay "links cut one way",
    LinkCutBothWays "links cut both ways",
    Partition "partitions into groups",
    NodeIsolated "nodes isolated",
    Heal "network heals",
    PeerGone "reports that a peer's process has ended",
    FalsePeerGone "wrong reports that a peer's process has ended",
    LeaderDeposed "leaders deposed without their knowledge",
    TriggeredFault "faults timed to a critical moment, such as an election",
    PeerUnreachable "reports that a stream to a peer broke",
    SnapshotStreamBroken "snapshot streams broken",
    Kill "processes killed",
    KillAll "all processes killed at once",
    PowerLoss "power losses",
    PowerLossAll "power losses of all nodes at once",
    CrashInRun "crashes while a worker ran",
    WritesLost "files that lost all unsynced writes in a power loss",
    WritesTorn "files whose unsynced writes were torn or reordered",
    CutOffGroup "unsynced groups cut off at a start",
    Restart "restarts",
    Pause "pauses",
    SlowDisk "slow disks",
    SlowReads "disks slow to read",
    StateHangs "state machines that hung",
    DiskError "disk errors",
    ReadError "errors of reads from a disk",
    DiskFull "disks filled up",
    DiskFullDeath "processes ended by a full disk",
    DiskDamaged "disks damaged at rest",
    SnapshotDamaged "snapshots damaged at rest",
    DamageRead "damaged snapshots that were not sent",
    DamageRejected "damaged disks rejected at a start",
    DiskWiped "disks wiped",
    WipedRejectedStart "wiped nodes that did not start, because a peer knew them",
    WipedRejected "wiped nodes rejected by handshake",
    RemovedRejected "removed nodes rejected by handshake",
    LostReplaced "nodes replaced after they lost their disk",
    ClockJump "clocks that jumped",
    MajorityHealed "runs in which only a majority was healed",
    LeftDead "nodes left dead for good",
    LeftFull "nodes left with a full disk for good",
    LeftHanging "nodes left with a state machine that hangs for good",
    LeftCutOff "nodes left cut off for good, in one or both directions",
    LinkLeftDown "links left down for good",
    Campaign "campaigns",
    LeaderElected "leaders elected",
    LeaderByPeerGone "leaders elected after a report that a peer's process has ended",
    Truncation "logs truncated",
    ReplacedInFlight "entries replaced by a later write of the same group",
    PersistedReplaced "syncs of entries that were replaced meanwhile",
    StaleFetch "reads of old entries that ended too late and were ignored",
    InstallBehindEntries "states replaced after later entries were synced",
    CrashWhileJoint "crashes during a joint membership",
    CrashWhileInstalling "crashes in the middle of an installation",
    ReplacedUnderWrites "replacements of members begun before earlier entries were committed",
    LateTimeoutNow "late TimeoutNow messages",
    SnapshotTaken "snapshots taken",
    SnapshotInstalled "snapshots installed",
    InstalledUnderLoad "snapshots installed after chaos, while clients continued",
    Purge "logs purged",
    MembershipChange "membership changes committed",
    JointMembership "joint memberships committed",
    LearnerAdded "learners added",
    LearnerPromoted "learners promoted",
    MemberRemoved "members removed",
    MemberReplaced "members replaced",
    LeaderRemoved "leaders that were requested to remove themselves",
    NodeJoined "nodes started with an empty log",
    ChangeDone "membership changes reported as done",
    ChangeFailed "membership changes answered with an error",
    TransferDone "leadership transfers done",
    TransferFailed "leadership transfers answered with an error",
    LastChange "membership changes done at the end",
    LastTransfer "leadership transfers done at the end",
    LastTransferTimedOut "leadership transfers to a dead voter that timed out at the end",
    Operation "requests of clients",
    Retried "requests retried after a rejection",
    WriteAcknowledged "writes acknowledged",
    WriteForwarded "writes acknowledged by followers",
    WriteUnknown "writes of unknown outcome",
    WriteRejected "writes rejected",
    WriteNoSpace "writes rejected because disk space was low",
    WriteDeclined "writes that the store answered with another error",
    AlarmRaised "alarms raised",
    AlarmCleared "alarms cleared",
    UserPermitted "requests of users that were permitted",
    UserRejected "requests of users that a node rejected at once",
    UserRejectedInLog "writes of users that were permitted when proposed, but not when applied",
    LeaseGranted "leases granted",
    LeaseRenewed "leases renewed",
    LeaseExpired "leases expired",
    LeaseClockTicked "ticks of the replicated clock for leases with a long TTL",
    LeaseRenewedPaused "leases renewed at a leader that was paused for longer than they last",
    WatchOpened "watches opened",
    WatchContinued "watches continued on another connection",
    WatchedEvent "events returned to watches",
    WatchHistory "reads of history for watches",
    WatchProgress "notifications of the progress of watches",
    WatchCompacted "watches ended by a compaction",
    ReadOnLeader "reads served by leaders",
    ReadOnFollower "reads served by followers",
    ReadSerializable "serializable reads served",
    ReadFailed "reads rejected",
    ReadDeclined "reads that the store answered with an error",
    Compaction "compactions",
    AutoCompaction "automatic compactions by leaders",
    HashCompared "state hashes taken",
}

/// The value of each [`Counter`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Counts {
    numbers: Vec<u64>,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts { numbers: vec![0; Counter::ALL.len()] }
    }
}

impl Counts {
    /// Adds 1.
    pub fn add(&mut self, counter: Counter) {
        self.add_many(counter, 1);
    }

    /// Adds a number.
    pub fn add_many(&mut self, counter: Counter, number: u64) {
        self.numbers[counter as usize] += number;
    }

    /// The value of a counter.
    pub fn get(&self, counter: Counter) -> u64 {
        self.numbers[counter as usize]
    }

    /// The number of operations that were acknowledged, reads included.
    pub fn acknowledged(&self) -> u64 {
        let counters = [
            Counter::WriteAcknowledged,
            Counter::ReadOnLeader,
            Counter::ReadOnFollower,
            Counter::ReadSerializable,
        ];
        counters.into_iter().map(|counter| self.get(counter)).sum()
    }

    /// Adds all values of another set.
    pub fn merge(&mut self, other: &Counts) {
        for (mine, theirs) in self.numbers.iter_mut().zip(&other.numbers) {
            *mine += theirs;
        }
    }

    /// The counters that are zero.
    pub fn missing(&self) -> Vec<Counter> {
        Counter::ALL.iter().copied().filter(|counter| self.get(*counter) == 0).collect()
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for counter in Counter::ALL {
            writeln!(f, "{:>12}  {}", self.get(*counter), counter.label())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_that_are_zero_are_missing() {
        let mut counts = Counts::default();
        assert_eq!(counts.missing(), Counter::ALL);
        counts.add(Counter::Kill);
        let mut others = Counts::default();
        others.add_many(Counter::Pause, 3);
        counts.merge(&others);
        assert_eq!((counts.get(Counter::Kill), counts.get(Counter::Pause)), (1, 3));
        assert_eq!(counts.missing().len(), Counter::ALL.len() - 2);
    }

    #[test]
    fn the_table_has_a_line_for_each_kind() {
        let table = Counts::default().to_string();
        assert_eq!(table.lines().count(), Counter::ALL.len());
        assert!(table.contains("           0  power losses\n"), "{table}");
    }
}
