//! Stores in memory, for tests, simulations and trials.
//!
//! What a real store has on its disk is here in a separate object that outlives the store: a
//! [`MemoryDisk`] for a [`MemoryState`], a [`MemoryLogDisk`] for a [`MemoryLog`]. To simulate a
//! crash, drop the store, call `restart` on the disk, and open another store on it. It finds what
//! was flushed, and not what was only committed.
//!
//! ```text
//!   MemoryState ── flush, checkpoint, install ──▶ MemoryDisk
//!   MemoryLog   ── write ───────────────────────▶ MemoryLogDisk
//! ```

pub(crate) mod dump;
mod files;
mod log;
pub(crate) mod state;

pub use files::MemoryFiles;
pub use log::{MemoryLog, MemoryLogDisk};
pub use state::{MemoryDisk, MemoryState};
