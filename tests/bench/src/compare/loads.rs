//! The loads of a comparison, their groups, and the bounds and goals for each.

use std::fmt;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::results::{BALSA, Metric, Row, Setup};
use super::{aged, tools};

/// The row of `HashKV`, which has a separate bound.
pub(crate) const HASH_ROW: &str = "1 GB, HashKV";
/// The row of small puts that has the strictest bounds.
pub(crate) const LEADER_PUT_ROW: &str = "put, at the leader";
/// The row of a large backup's first byte, which has a separate bound.
pub(crate) const FIRST_BYTE_ROW: &str = "8 GB, first byte of a backup";
/// The rows in which Balsa and etcd are about equally fast.
pub(crate) const RESTORE_ROW: &str = "1 GB, restore";
pub(crate) const RANGES_ROW: &str = "500,000 keys, ranges of 100";
/// The row of the watchers that resume after a restart.
pub(crate) const RESUME_ROW: &str = "1,000 watchers resume, restarted";
/// The row that shows how much read replicas relieve the voters.
pub(crate) const VOTERS_ROW: &str = "watchers and lists, all voters";
/// The row that shows what read replicas cost the leader.
pub(crate) const ADDED_ROW: &str = "eight replicas, added to the leader";
/// The rows of the Kubernetes load at a fixed rate, without a compaction and during one.
pub(crate) const PACED_ROW: &str = "8 KB pods, 300 writes/s";
pub(crate) const COMPACTING_ROW: &str = "8 KB pods, during a compaction";

/// The limit for every figure of the group `tools`.
const TOOLS_BOUND: Bound = Bound::MaxRatio(1.5);

/// The sides of most comparisons.
pub(crate) const BALSA_AND_ETCD: [&str; 2] = ["Balsa", "etcd"];

/// A name for one or more loads on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Selection {
    /// The next two loads
    Kubernetes,
    /// Kubernetes with 8 KB pods, as fast as possible
    #[value(name = "8kb")]
    Pods8Kb,
    /// The same at 300 writes per second, and the compaction of five minutes of that
    FixedRate,
    /// Kubernetes with 8 KB pods for 12 minutes, for one round; needs 50 GB of disk space
    #[value(name = "12min")]
    Sustained,
    /// Kubernetes with 100 KB pods, as fast as possible
    #[value(name = "100kb")]
    Pods100Kb,
    /// Gets and puts of 256 bytes at the leader, at one follower and at all members
    Small,
    /// The next four loads
    Everyday,
    /// The CPU time and memory of an idle cluster
    Idle,
    /// Transactions, locks, large values, lease renewals and many watchers
    Mixed,
    /// Filling, listing, watching, hashing, backing up and restoring 1 GB
    #[value(name = "1gb")]
    Gigabyte,
    /// Writing, reading, deleting and compacting 500,000 small keys
    ManyKeys,
    /// Writes during a compaction of 8 GB, and the start of a backup; needs 24 GB of disk space
    Large,
    /// Balsa alone with 30 GB of live values, for one round; needs 45 GB of disk space
    Huge,
    /// Reads, watches and maintenance on a store with a million old versions
    Aged,
    /// The next two loads
    Replicas,
    /// Watchers and lists at four read replicas, compared with the same at the voters
    Readers,
    /// What eight read replicas cost the leader, compared with eight learners of etcd
    FanOut,
    /// The next three loads
    Tools,
    /// Each command of kvctl, the JSON gateway and backups, on a store of 100 keys
    ToolsSmall,
    /// The output formats, the JSON gateway, the embedded client and backups, on 100,000 small keys
    ToolsKeys,
    /// The same on 50 MB of large values
    ToolsValues,
}

/// What runs on one fresh cluster. Loads run, and are reported, in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Load {
    Pods8Kb,
    FixedRate,
    Sustained,
    Pods100Kb,
    Small,
    Idle,
    Mixed,
    Gigabyte,
    ManyKeys,
    Large,
    Huge,
    Aged,
    Readers,
    FanOut,
    ToolsSmall,
    ToolsKeys,
    ToolsValues,
}

/// The loads that share a baseline, a table and a chart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    Kubernetes,
    Small,
    Everyday,
    Large,
    Huge,
    Aged,
    Readers,
    FanOut,
    Tools,
}

/// A limit for a row of the results.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Bound {
    /// The lowest median of the ratios of Balsa's value to etcd's.
    MinRatio(f64),
    /// The highest median of those ratios.
    MaxRatio(f64),
    /// The highest ratio in at least four of five rounds.
    MaxUsualRatio(f64),
    /// The highest value for Balsa, whatever etcd's is.
    MaxValue(f64),
}

/// The selected loads, each once, in the order in which they run.
pub(crate) fn selected(selections: &[Selection]) -> Vec<Load> {
    let mut loads: Vec<Load> = selections.iter().flat_map(|name| name.loads()).collect();
    loads.sort();
    loads.dedup();
    loads
}

impl Selection {
    fn loads(self) -> Vec<Load> {
        match self {
            Self::Kubernetes => vec![Load::Pods8Kb, Load::FixedRate],
            Self::Pods8Kb => vec![Load::Pods8Kb],
            Self::FixedRate => vec![Load::FixedRate],
            Self::Sustained => vec![Load::Sustained],
            Self::Pods100Kb => vec![Load::Pods100Kb],
            Self::Small => vec![Load::Small],
            Self::Everyday => vec![Load::Idle, Load::Mixed, Load::Gigabyte, Load::ManyKeys],
            Self::Idle => vec![Load::Idle],
            Self::Mixed => vec![Load::Mixed],
            Self::Gigabyte => vec![Load::Gigabyte],
            Self::ManyKeys => vec![Load::ManyKeys],
            Self::Large => vec![Load::Large],
            Self::Huge => vec![Load::Huge],
            Self::Aged => vec![Load::Aged],
            Self::Replicas => vec![Load::Readers, Load::FanOut],
            Self::Readers => vec![Load::Readers],
            Self::FanOut => vec![Load::FanOut],
            Self::Tools => vec![Load::ToolsSmall, Load::ToolsKeys, Load::ToolsValues],
            Self::ToolsSmall => vec![Load::ToolsSmall],
            Self::ToolsKeys => vec![Load::ToolsKeys],
            Self::ToolsValues => vec![Load::ToolsValues],
        }
    }
}

impl Load {
    pub(crate) fn group(self) -> Group {
        match self {
            Self::Pods8Kb | Self::FixedRate | Self::Sustained | Self::Pods100Kb => {
                Group::Kubernetes
            }
            Self::Small => Group::Small,
            Self::Idle | Self::Mixed | Self::Gigabyte | Self::ManyKeys => Group::Everyday,
            Self::Large => Group::Large,
            Self::Huge => Group::Huge,
            Self::Aged => Group::Aged,
            Self::Readers => Group::Readers,
            Self::FanOut => Group::FanOut,
            Self::ToolsSmall | Self::ToolsKeys | Self::ToolsValues => Group::Tools,
        }
    }

    /// Whether the load takes so long that it runs in the first round only.
    pub(crate) fn runs_once(self) -> bool {
        matches!(self, Self::Sustained | Self::Huge)
    }

    /// The number of voters in the load's cluster.
    pub(crate) fn members(self) -> usize {
        match self {
            Self::Gigabyte | Self::ManyKeys | Self::Large | Self::Huge | Self::Aged => 1,
            Self::ToolsKeys | Self::ToolsValues => 1,
            _ => 3,
        }
    }

    /// The disk space that the load may need at a scale of 1, including logs and backups.
    pub(crate) fn disk_gb(self) -> f64 {
        match self {
            Self::Large => 24.0,
            Self::Huge => 45.0,
            // Three members keep ten minutes of history: 6 million writes of 3 KB, compressed.
            Self::Sustained => 50.0,
            _ => 8.0,
        }
    }

    /// A limit that the row has never met reliably, so that missing it is no regression.
    pub(crate) fn goal(self, row: &Row) -> Option<Bound> {
        let goal = match (self, row.metric) {
            (Self::Pods8Kb, Metric::Rate) => Bound::MinRatio(2.0),
            (Self::Pods8Kb, Metric::CpuPerRequest) => Bound::MaxRatio(0.45),
            (Self::Pods100Kb, Metric::Rate) => Bound::MinRatio(1.6),
            (Self::Pods100Kb | Self::FixedRate, Metric::CpuPerRequest) => Bound::MaxRatio(0.6),
            (Self::Aged, Metric::CpuPerRequest) if aged::misses_cpu_target(&row.name) => {
                Bound::MaxRatio(3.0)
            }
            (Self::FixedRate, Metric::P99 | Metric::WatchLag) if row.name == PACED_ROW => {
                Bound::MaxRatio(0.5)
            }
            (Self::Small, Metric::Rate)
                if row.name.starts_with("linearizable get")
                    || row.name == "put, at one follower" =>
            {
                Bound::MinRatio(1.3)
            }
            (_, Metric::Time) if [RESTORE_ROW, RANGES_ROW].contains(&row.name.as_str()) => {
                Bound::MaxRatio(1.0)
            }
            (Self::Readers, _) if row.name == VOTERS_ROW => Bound::MaxRatio(0.333),
            _ if self.group() == Group::Tools && tools::has_known_gap(&row.name) => TOOLS_BOUND,
            _ => return None,
        };
        Some(goal)
    }

    /// The limit that the row must meet, unless the baseline is an earlier build.
    pub(crate) fn bound(self, row: &Row) -> Option<Bound> {
        let bound = match (self, row.metric) {
            (_, Metric::CancelledWatchers) => Bound::MaxValue(0.0),
            // These rows also have goals. These looser limits leave room for the spread between
            // rounds.
            (Self::Pods8Kb, Metric::Rate) => Bound::MinRatio(1.7),
            (Self::Pods8Kb, Metric::CpuPerRequest) => Bound::MaxRatio(0.55),
            (Self::Pods100Kb, Metric::Rate) => Bound::MinRatio(1.4),
            (Self::Pods100Kb | Self::FixedRate, Metric::CpuPerRequest) => Bound::MaxRatio(0.7),
            (Self::Aged, Metric::CpuPerRequest) if aged::misses_cpu_target(&row.name) => {
                Bound::MaxRatio(5.0)
            }
            _ if self.goal(row).is_some() => return None,
            _ if self.group() == Group::Tools => TOOLS_BOUND,

            (Self::Sustained, Metric::Rate) => Bound::MinRatio(2.0),
            (Self::Sustained, Metric::CpuPerRequest) => Bound::MaxRatio(0.45),
            (Self::Pods8Kb | Self::FixedRate, Metric::PeakMemory) => Bound::MaxRatio(0.9),
            (Self::Sustained, Metric::PeakMemory) => Bound::MaxRatio(1.0),
            (Self::Pods100Kb, Metric::PeakMemory) => Bound::MaxRatio(0.4),
            (Self::Small, Metric::Rate) if row.name == LEADER_PUT_ROW => Bound::MinRatio(1.7),
            (Self::Small, Metric::CpuPerRequest) if row.name == LEADER_PUT_ROW => {
                Bound::MaxRatio(0.5)
            }
            (Self::Small, Metric::PeakMemory) => Bound::MaxRatio(1.3),

            (Self::FixedRate, Metric::P99 | Metric::WatchLag) if row.name == COMPACTING_ROW => {
                Bound::MaxRatio(0.5)
            }
            (Self::Pods100Kb, Metric::WatchLag) => Bound::MaxUsualRatio(1.0),
            (Self::Small, Metric::Rate) => Bound::MinRatio(1.3),
            (Self::Gigabyte, Metric::Time | Metric::CpuTime) if row.name == HASH_ROW => {
                Bound::MaxRatio(3.0)
            }
            (Self::Mixed | Self::Gigabyte | Self::ManyKeys, Metric::Time) => Bound::MaxRatio(1.0),
            (Self::Large, Metric::Slowdown) => Bound::MaxValue(2.0),
            (Self::Large, Metric::Time) if row.name == FIRST_BYTE_ROW => Bound::MaxValue(3.0),
            (Self::Aged, Metric::CpuTime) if row.name == RESUME_ROW => Bound::MaxRatio(1.5),
            (Self::Aged, Metric::CpuPerRequest | Metric::CpuPerValue) => {
                Bound::MaxRatio(aged::max_cpu_ratio(&row.name)?)
            }
            (Self::Aged, Metric::MedianSlowdown) => Bound::MaxValue(3.0),
            (Self::Aged, Metric::CpuOverFreshStore) => Bound::MaxValue(1.5),
            (Self::FanOut, _) if row.name == ADDED_ROW => Bound::MaxRatio(0.5),
            _ => return None,
        };
        Some(bound)
    }
}

/// The name that selects the load on the command line.
impl fmt::Display for Load {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let selection = Selection::value_variants().iter().find(|name| name.loads() == [*self]);
        let value = selection.and_then(Selection::to_possible_value);
        formatter.write_str(value.expect("each load has its own selection").get_name())
    }
}

impl Group {
    pub(crate) const ALL: [Self; 9] = [
        Self::Kubernetes,
        Self::Small,
        Self::Everyday,
        Self::Large,
        Self::Huge,
        Self::Aged,
        Self::Readers,
        Self::FanOut,
        Self::Tools,
    ];

    pub(crate) fn loads(self) -> impl Iterator<Item = Load> {
        selected(Selection::value_variants()).into_iter().filter(move |load| load.group() == self)
    }

    /// Whether Balsa is compared with anything. Otherwise it runs alone.
    pub(crate) fn has_baseline(self) -> bool {
        self != Self::Huge
    }

    /// The names of what is measured, and of its baseline.
    pub(crate) fn sides(self, setup: &Setup) -> [&'static str; 2] {
        match self {
            Self::Readers => ["With replicas", "Voters alone"],
            Self::Huge => ["Balsa", "nothing"],
            _ if setup.has_earlier_baseline => ["Balsa", "Earlier build"],
            _ => BALSA_AND_ETCD,
        }
    }

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Kubernetes => "A Kubernetes workload",
            Self::Small => "Small requests",
            Self::Everyday => "Everyday operations",
            Self::Large => "A large store",
            Self::Huge => "A store of 30 GB",
            Self::Aged => "A store with a long history",
            Self::Readers => "Readers at read replicas",
            Self::FanOut => "What read replicas cost the leader",
            Self::Tools => "Tools and other interfaces",
        }
    }

    /// The size of the clusters, and the members that the clients connect to.
    pub(crate) fn endpoints(self) -> &'static str {
        match self {
            Self::Kubernetes => "three members, with one simulated API server pinned to each",
            Self::Small => "three members; each row says which ones the clients connect to",
            Self::Everyday => {
                "one member for 1 GB and 500,000 keys; otherwise three, with each connection pinned \
                 to one of them in turn, unless the row names the leader"
            }
            Self::Large | Self::Huge | Self::Aged => "one member",
            Self::Readers => "three voters at 50 writes/s, with or without four read replicas",
            Self::FanOut => "three voters at 50 puts/s; etcd has learners in place of replicas",
            Self::Tools => {
                "three members for 100 keys, otherwise one; a request is one run of a row's \
                 commands, and its CPU time includes the tools, except for curl"
            }
        }
    }

    pub(crate) fn chart_file(self) -> &'static str {
        match self {
            Self::Kubernetes => "kubernetes.svg",
            Self::Small => "small-requests.svg",
            Self::Everyday => "everyday.svg",
            Self::Large => "large-store.svg",
            Self::Huge => "huge-store.svg",
            Self::Aged => "aged-store.svg",
            Self::Readers => "readers.svg",
            Self::FanOut => "fan-out.svg",
            Self::Tools => "tools.svg",
        }
    }

    /// The columns of the chart. The table has all metrics.
    pub(crate) fn chart_metrics(self) -> &'static [Metric] {
        use Metric::{CpuOverFreshStore, CpuPerRequest, CpuTime, P99, PeakMemory, Rate, Time};
        match self {
            Self::Kubernetes => &[Rate, CpuPerRequest, PeakMemory],
            Self::Small => &[Rate, CpuPerRequest, P99],
            Self::Everyday => &[Time, CpuTime],
            Self::Large => &[P99, Time],
            Self::Huge | Self::Tools => &[],
            Self::Aged => &[CpuTime, CpuOverFreshStore],
            Self::Readers | Self::FanOut => &[CpuPerRequest],
        }
    }
}

impl Bound {
    /// The bound if the baseline is an earlier build. Latencies are steady enough for one only at the
    /// fixed rate, since the other loads saturate a small machine.
    pub(crate) fn against_earlier_build(row: &Row) -> Option<Self> {
        let is_steady = match row.metric {
            Metric::CpuPerRequest | Metric::CpuPerValue | Metric::CpuTime | Metric::IdleCpu => true,
            Metric::P50 | Metric::P99 => row.name == PACED_ROW,
            _ => false,
        };
        is_steady.then_some(Self::MaxRatio(1.15))
    }

    /// Describes how the row misses the bound, if it does. A row without a ratio misses every bound
    /// on the ratio.
    pub(crate) fn violation(self, row: &Row) -> Option<String> {
        let ratio = row.ratio().map_or(f64::NAN, |ratio| ratio.median);
        let value = row.values()[BALSA];

        match self {
            Self::MaxUsualRatio(max) => {
                let rounds = row.rounds.len();
                let met = row.rounds.iter().filter(|[balsa, other]| balsa / other <= max).count();
                (met * 5 < rounds * 4)
                    .then(|| format!("ratio is at most {max} in only {met} of {rounds} rounds"))
            }
            Self::MinRatio(min) if ratio >= min => None,
            Self::MaxRatio(max) if ratio <= max => None,
            Self::MaxValue(max) if value <= max => None,
            Self::MinRatio(min) => Some(format!("ratio is {ratio:.3}, instead of at least {min}")),
            Self::MaxRatio(max) => Some(format!("ratio is {ratio:.3}, instead of at most {max}")),
            Self::MaxValue(max) => Some(format!("is {value:.2}, instead of at most {max}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_allows_only_rows_within_it() {
        let allows = |bound: Bound, round: [f64; 2]| {
            bound.violation(&Row::example("put", Metric::Time, &[round])).is_none()
        };

        assert!(allows(Bound::MinRatio(1.5), [3.0, 2.0]));
        assert!(!allows(Bound::MinRatio(1.5), [2.9, 2.0]));
        assert!(allows(Bound::MaxRatio(0.5), [1.0, 2.0]));
        assert!(!allows(Bound::MaxRatio(0.5), [1.1, 2.0]));
        assert!(allows(Bound::MaxValue(3.0), [3.0, 0.1]));
        assert!(!allows(Bound::MaxValue(3.0), [3.1, 9.0]));
        assert!(!allows(Bound::MinRatio(1.5), [1.0, 0.0]), "there is no ratio");
    }

    #[test]
    fn a_usual_ratio_may_be_missed_in_one_of_five_rounds() {
        let allows = |lags: [f64; 5]| {
            let row = Row::example("pods", Metric::WatchLag, &lags.map(|lag| [lag, 1.0]));
            Bound::MaxUsualRatio(1.0).violation(&row).is_none()
        };

        assert!(allows([1.0, 1.0, 1.0, 1.0, 2.0]));
        assert!(!allows([1.0, 1.0, 1.0, 2.0, 2.0]));
    }

    #[test]
    fn a_bound_applies_to_the_rows_that_it_names() {
        for (load, name, metric, ratio, is_allowed) in [
            (Load::Sustained, "pods", Metric::Rate, 1.9, false),
            (Load::Sustained, "pods", Metric::PeakMemory, 0.95, true),
            (Load::Pods8Kb, "pods", Metric::Rate, 1.9, true),
            (Load::Pods8Kb, "pods", Metric::Rate, 1.6, false),
            (Load::Pods8Kb, "pods", Metric::PeakMemory, 0.95, false),
            (Load::Small, LEADER_PUT_ROW, Metric::Rate, 1.6, false),
            (Load::Small, "put, at all members", Metric::Rate, 1.6, true),
            (Load::Aged, "list of keys only, aged", Metric::CpuPerRequest, 1.1, false),
            (Load::Aged, "list at an old revision, aged", Metric::CpuPerRequest, 2.9, true),
            (Load::Aged, "list at an old revision, compacted", Metric::CpuPerRequest, 3.1, false),
            (Load::Aged, "HashKV, restarted", Metric::CpuPerRequest, 3.1, true),
            (Load::Aged, "HashKV, restarted", Metric::CpuPerRequest, 5.1, false),
            (Load::Aged, "HashKV, small values", Metric::CpuPerValue, 3.1, false),
            (Load::Aged, "list of leases, aged", Metric::CpuPerRequest, 3.1, true),
            (Load::ToolsKeys, "50 MB, get -w fields", Metric::CpuPerRequest, 1.6, false),
        ] {
            let row = Row::example(name, metric, &[[ratio, 1.0]]);
            let violation = load.bound(&row).and_then(|bound| bound.violation(&row));
            assert_eq!(violation.is_none(), is_allowed, "{load}: {row:?}");
        }
    }

    #[test]
    fn each_load_runs_once_and_in_a_fixed_order() {
        let loads = selected(&[Selection::Small, Selection::FixedRate, Selection::Kubernetes]);
        assert_eq!(loads, [Load::Pods8Kb, Load::FixedRate, Load::Small]);
    }

    #[test]
    fn each_load_has_a_name_on_the_command_line() {
        let loads = selected(Selection::value_variants());
        let names: Vec<String> = loads.iter().map(Load::to_string).collect();
        assert_eq!(
            names.join(" "),
            "8kb fixed-rate 12min 100kb small idle mixed 1gb many-keys large huge aged readers \
             fan-out tools-small tools-keys tools-values"
        );
    }
}
