//! The machine on which the matrix runs, and how busy it is.

use std::{fs, thread};

use crate::Result;

/// The time that all cores together have spent, in clock ticks since the machine started.
#[derive(Clone, Copy)]
pub(crate) struct CpuTime {
    total: u64,
    idle: u64,
}

impl CpuTime {
    pub(crate) fn now() -> Result<CpuTime> {
        // The first line has: user, nice, system, idle, iowait, irq, softirq and steal.
        let statistics = fs::read_to_string("/proc/stat")?;
        let fields = statistics.split_whitespace().skip(1).take(8).map(str::parse);
        let ticks: Vec<u64> = fields.collect::<std::result::Result<_, _>>()?;
        Ok(CpuTime { total: ticks.iter().sum(), idle: ticks[3] + ticks[4] })
    }

    /// The share of the time since `earlier` in which the cores were busy, or were used by another
    /// virtual machine.
    pub(crate) fn busy_percent_since(self, earlier: CpuTime) -> u64 {
        let total = (self.total - earlier.total).max(1);
        100_u64.saturating_sub(self.idle.saturating_sub(earlier.idle) * 100 / total)
    }
}

/// For example "AMD EPYC, 2 cores".
pub(crate) fn description() -> Result<String> {
    let processors = fs::read_to_string("/proc/cpuinfo")?;
    let model = processors.lines().find_map(|line| line.strip_prefix("model name\t: "));
    let cores = thread::available_parallelism()?;
    Ok(format!("{}, {cores} cores", model.unwrap_or(std::env::consts::ARCH)))
}
