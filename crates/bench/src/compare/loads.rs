//! The loads of a comparison, and the bounds that Balsa must meet under each.

use std::fmt;

use clap::ValueEnum;

use super::results::Metric;
use crate::load::Operation;

/// The mean size of a typical pod, in units of 1,024 bytes.
pub const TYPICAL_POD_KB: u64 = 8;

/// The number of concurrent clients that send small requests.
pub const CLIENTS: usize = 200;
/// The number of keys that small requests write.
pub const KEYS: u64 = 10_000;
/// The key size of small requests.
pub const KEY_BYTES: usize = 8;
/// The value size of small requests.
pub const VALUE_BYTES: usize = 256;

/// A name for one or more loads on the command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Selection {
    /// All four Kubernetes loads
    Kubernetes,
    /// Kubernetes with 8 KB pods, as fast as possible
    #[value(name = "8kb")]
    Pods8Kb,
    /// The same at a third of etcd's maximum rate; includes 8kb, which measures that maximum
    FixedRate,
    /// Kubernetes with 2 KB pods, as fast as possible
    #[value(name = "2kb")]
    Pods2Kb,
    /// Kubernetes with 100 KB pods, as fast as possible
    #[value(name = "100kb")]
    Pods100Kb,
    /// Gets and puts of 256 bytes by 200 clients, on 1, 20 and 200 connections
    Small,
}

/// One row of the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Load {
    /// `kubebench` in a closed loop.
    Kubernetes { pod_kb: u64 },
    /// `kubebench` with typical pods, at a third of the rate that etcd reaches in a closed loop.
    FixedRate,
    /// etcd's `benchmark`.
    Small { operation: Operation, connections: usize },
}

/// A limit for the ratio of Balsa's value of a metric to etcd's.
#[derive(Clone, Copy, Debug)]
pub enum Bound {
    AtLeast(f64),
    Above(f64),
    AtMost(f64),
}

/// The selected loads in the order in which they run. The loads in one group share a cluster.
pub fn by_cluster(selections: &[Selection]) -> Vec<Vec<Load>> {
    use Selection::{FixedRate, Kubernetes, Pods2Kb, Pods8Kb, Pods100Kb, Small};
    let operations = [
        Operation::Get { serializable: true },
        Operation::Get { serializable: false },
        Operation::Put,
    ];

    let small = |operation| [1, 20, 200].map(|connections| Load::Small { operation, connections });
    let groups: [(&[Selection], Vec<Load>); 5] = [
        (&[Kubernetes, Pods8Kb, FixedRate], vec![Load::TYPICAL]),
        (&[Kubernetes, FixedRate], vec![Load::FixedRate]),
        (&[Kubernetes, Pods2Kb], vec![Load::Kubernetes { pod_kb: 2 }]),
        (&[Kubernetes, Pods100Kb], vec![Load::Kubernetes { pod_kb: 100 }]),
        (&[Small], operations.into_iter().flat_map(small).collect()),
    ];

    let is_selected = |names: &[Selection]| names.iter().any(|name| selections.contains(name));
    groups.into_iter().filter(|(names, _)| is_selected(names)).map(|(_, loads)| loads).collect()
}

impl Load {
    /// Typical pods, as fast as possible.
    pub const TYPICAL: Self = Self::Kubernetes { pod_kb: TYPICAL_POD_KB };

    pub fn is_kubernetes(self) -> bool {
        !matches!(self, Self::Small { .. })
    }

    /// The ratios that `--check` requires.
    pub fn bounds(self) -> &'static [(Metric, Bound)] {
        match self {
            Self::TYPICAL => {
                &[(Metric::Rate, Bound::AtLeast(1.7)), (Metric::Cpu, Bound::AtMost(0.5))]
            }
            Self::FixedRate => &[
                (Metric::Cpu, Bound::AtMost(0.7)),
                (Metric::P99, Bound::AtMost(0.5)),
                (Metric::WatchLag, Bound::AtMost(0.5)),
            ],
            Self::Kubernetes { .. } => &[(Metric::Rate, Bound::Above(1.0))],
            Self::Small { .. } => &[(Metric::Rate, Bound::AtLeast(1.3))],
        }
    }

    /// The two parts of the load's name: what is sent, and how.
    pub fn name(self) -> [String; 2] {
        match self {
            Self::Kubernetes { pod_kb } => [format!("{pod_kb} KB pods"), "maximum rate".into()],
            Self::FixedRate => [format!("{TYPICAL_POD_KB} KB pods"), "fixed rate".into()],
            Self::Small { operation, connections } => {
                let request = match operation {
                    Operation::Put => "put",
                    Operation::Get { serializable: false } => "linearizable get",
                    Operation::Get { serializable: true } => "serializable get",
                };
                let plural = if connections == 1 { "" } else { "s" };
                [request.into(), format!("{connections} connection{plural}")]
            }
        }
    }
}

impl fmt::Display for Load {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name().join(", "))
    }
}

impl Bound {
    /// Whether a ratio is within the bound. An infinite or undefined ratio is not.
    pub fn allows(self, ratio: f64) -> bool {
        ratio.is_finite()
            && match self {
                Self::AtLeast(min) => ratio >= min,
                Self::Above(limit) => ratio > limit,
                Self::AtMost(max) => ratio <= max,
            }
    }
}

impl fmt::Display for Bound {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::AtLeast(min) => write!(formatter, "at least {min}"),
            Self::Above(limit) => write!(formatter, "above {limit}"),
            Self::AtMost(max) => write!(formatter, "at most {max}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bound_allows_only_ratios_within_it() {
        assert!(Bound::AtLeast(1.5).allows(1.5) && !Bound::AtLeast(1.5).allows(1.49));
        assert!(Bound::Above(1.0).allows(1.01) && !Bound::Above(1.0).allows(1.0));
        assert!(Bound::AtMost(0.6).allows(0.6) && !Bound::AtMost(0.6).allows(0.61));
        assert!(!Bound::AtMost(0.6).allows(f64::NAN));
        assert!(!Bound::AtLeast(0.6).allows(f64::INFINITY));
    }

    #[test]
    fn the_fixed_rate_runs_after_the_load_that_determines_it() {
        assert_eq!(by_cluster(&[Selection::FixedRate]), [[Load::TYPICAL], [Load::FixedRate]]);
    }

    #[test]
    fn each_load_runs_once_and_only_small_requests_share_a_cluster() {
        let groups = by_cluster(&[Selection::Small, Selection::Pods2Kb, Selection::Kubernetes]);
        assert_eq!(groups.iter().map(Vec::len).collect::<Vec<_>>(), [1, 1, 1, 1, 9]);
    }
}
