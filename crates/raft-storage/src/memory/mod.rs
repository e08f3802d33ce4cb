//! In-memory stores, for tests, simulations and nodes without a disk.
//!
//! What a real store keeps on disk lives in a separate object that outlives the store: a
//! [`MemoryDisk`] for a [`MemoryState`], and a [`MemoryLogDisk`] for a [`MemoryLog`]. To simulate a
//! crash, drop the store, call `restart` on the disk, and open a new store on it. The new store
//! sees what was flushed, but not what was only committed.
//!
//! ```text
//!   MemoryState ── flush, checkpoint, install ──▶ MemoryDisk
//!   MemoryLog   ── write ───────────────────────▶ MemoryLogDisk
//! ```

mod files;
mod log;
pub(crate) mod state;

pub use files::MemoryFiles;
pub use log::{MemoryLog, MemoryLogDisk};
pub use state::{MemoryDisk, MemoryState};
#[cfg(feature = "rocksdb")]
pub(crate) use state::{preview, preview_database};
