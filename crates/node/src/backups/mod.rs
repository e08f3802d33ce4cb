//! Turns backups into data directories, and data directories into backups.
//!
//! | Module | What it does |
//! |---|---|
//! | `restore` | Restores a file, before or during a start |
//! | `rebuild` | Restores the latest state of an archive during a start |
//! | `supersession` | Stops a member whose cluster was replaced by such a rebuild |
//! | `adopt` | Converts etcd's data directory in place |
//! | `export` | Writes a backup of a stopped member |
//! | `encryption` | Reads and writes the files of all these, which may be encrypted |
//!
//! A rule that refuses a database for its contents belongs in `restore::Importer::check`, which
//! restores and rebuilds call before they write anything.

#[cfg(feature = "server")]
mod adopt;
pub(crate) mod encryption;
pub(crate) mod export;
#[cfg(feature = "server")]
mod rebuild;
pub(crate) mod restore;
#[cfg(feature = "server")]
pub(crate) mod supersession;
