//! Runs the load of `kvbench engine` on Balsa, openraft and d-engine in turn, and prints a table.
//!
//! The load and its checks are [`balsa_bench::engine::measure`]. Each engine replicates the same
//! counter, so only the engine and its log are compared. An engine runs in the modes that it can be
//! set up for without a transport of our making: openraft ships none, and d-engine always uses its
//! own.

mod d_engine;
mod openraft;

use std::process::ExitCode;
use std::time::Duration;

use balsa_bench::engine::{BoxError, Mode, balsa};
use clap::{Parser, ValueEnum};
use tokio::runtime::Runtime;

/// Compares Balsa's Raft engine with openraft and d-engine
#[derive(Debug, Parser)]
struct Cli {
    /// How the nodes store and exchange entries
    #[arg(long, value_enum, value_delimiter = ',', default_value = "memory,disk,durable")]
    modes: Vec<Mode>,
    /// The numbers of concurrent clients, each with one write in flight
    #[arg(long, value_delimiter = ',', default_value = "1,64,256,4096")]
    clients: Vec<u32>,
    /// The number of rounds; each measures Balsa and then the other engine
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// The duration of each measurement in milliseconds
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u64).range(1..))]
    duration_ms: u64,
}

#[derive(Clone, Copy, Debug)]
enum Library {
    Balsa,
    Openraft,
    DEngine,
}

fn main() -> ExitCode {
    match Cli::parse().compare() {
        Ok(table) => {
            println!("{table}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("balsa-engines: {error}");
            ExitCode::FAILURE
        }
    }
}

impl Cli {
    /// Returns a Markdown table with the medians of the rounds.
    fn compare(&self) -> Result<String, BoxError> {
        let mut table = "| Mode | Other engine | Clients | Balsa | Other | Ratio | Range |\n\
                         |---|---|--:|--:|--:|--:|--:|"
            .to_owned();
        for &mode in &self.modes {
            let (other, other_name) = match mode {
                Mode::Memory | Mode::Disk => (Library::Openraft, "openraft"),
                Mode::Durable => (Library::DEngine, "d-engine"),
            };
            let value = mode.to_possible_value().expect("every mode has a name");
            for &clients in &self.clients {
                let mut rounds = Vec::new();
                for _ in 0..self.rounds {
                    let ours = self.measure(Library::Balsa, mode, clients)?;
                    rounds.push((ours, self.measure(other, mode, clients)?));
                }
                let mode = value.get_name();
                table += &format!("\n| {mode} | {other_name} | {clients} | {} |", cells(&rounds));
            }
        }
        Ok(table)
    }

    /// Each measurement has a new runtime, so that no task of the previous engine is left.
    fn measure(&self, engine: Library, mode: Mode, clients: u32) -> Result<f64, BoxError> {
        let duration = Duration::from_millis(self.duration_ms);
        let rate = Runtime::new()?.block_on(async {
            match engine {
                Library::Balsa => {
                    balsa::run(mode, balsa::Options::default(), clients, duration).await
                }
                Library::Openraft => openraft::run(mode, clients, duration).await,
                Library::DEngine => d_engine::run(clients, duration).await,
            }
        });
        let run = format!("{engine:?}, {mode:?}, {clients} clients");
        let rate = rate.map_err(|error| format!("{run}: {error}"))?;
        eprintln!("{run}: {rate:.0} writes/s");
        Ok(rate)
    }
}

/// Formats both engines' median rates, and the median and the range of the rounds' ratios.
fn cells(rounds: &[(f64, f64)]) -> String {
    let sorted = |value: fn(&(f64, f64)) -> f64| {
        let mut values: Vec<f64> = rounds.iter().map(value).collect();
        values.sort_by(f64::total_cmp);
        values
    };
    let last = rounds.len() - 1;
    let median = |values: &[f64]| values[last / 2].midpoint(values[last.div_ceil(2)]);

    let ours = median(&sorted(|round| round.0));
    let theirs = median(&sorted(|round| round.1));
    let ratios = sorted(|round| round.0 / round.1);
    let ratio = median(&ratios);
    format!("{ours:.0} | {theirs:.0} | {ratio:.2} | {:.2} to {:.2}", ratios[0], ratios[last])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ratio_compares_the_rates_of_one_round() {
        let rounds = [(100.0, 50.0), (300.0, 400.0), (200.0, 40.0)];
        assert_eq!(cells(&rounds), "200 | 50 | 2.00 | 0.75 to 5.00");
        assert_eq!(cells(&rounds[..2]), "200 | 225 | 1.38 | 0.75 to 2.00");
    }
}
