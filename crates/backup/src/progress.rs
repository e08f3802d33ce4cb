//! The progress bar that `balsa` and `kvctl` show during a backup, a restore or another long call.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

/// The interval at which a progress bar is drawn.
const DRAW_INTERVAL: Duration = Duration::from_millis(500);

/// The width of a progress bar.
const BAR_WIDTH: usize = 40;

/// A progress bar on stderr. It is shown only on a terminal, and erased on drop.
#[derive(Debug)]
pub struct ProgressBar {
    is_terminal: bool,
    drawn: Option<Instant>,
}

impl ProgressBar {
    /// Creates a bar, without drawing it yet.
    pub fn new() -> ProgressBar {
        ProgressBar { is_terminal: std::io::stderr().is_terminal(), drawn: None }
    }

    /// Draws the completed fraction, from 0 to 1.
    pub fn show(&mut self, fraction: f64) {
        let is_recent = self.drawn.is_some_and(|drawn| drawn.elapsed() < DRAW_INTERVAL);
        if is_recent || !self.is_terminal {
            return;
        }
        self.drawn = Some(Instant::now());
        let fraction = fraction.clamp(0.0, 1.0);
        let done = "=".repeat((fraction * BAR_WIDTH as f64) as usize);
        // There is nowhere to report an error.
        let _ = write!(std::io::stderr(), "\r[{done:BAR_WIDTH$}] {:3.0}%", fraction * 100.0);
    }
}

impl Default for ProgressBar {
    fn default() -> ProgressBar {
        ProgressBar::new()
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if self.drawn.is_some() {
            // The brackets, the space and the percentage take 7 columns.
            let _ = write!(std::io::stderr(), "\r{:width$}\r", "", width = BAR_WIDTH + 7);
        }
    }
}
