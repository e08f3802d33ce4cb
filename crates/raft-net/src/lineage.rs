//! Which history a log belongs to (docs/adr/0010-identity.md).
//!
//! Raft assumes that two entries with the same index and term are the same entry (Log Matching,
//! Raft paper, section 5.3). That holds only within one history. Two unrelated clusters can both
//! have an entry 7 of term 2. The same can happen when an operator forces a new cluster from one
//! member of an old cluster:
//!
//! ```text
//!   epoch 0      1 2 3 4 5 6 7 8      the lost majority
//!                        └─ 6 7 8 9   epoch 1, forced from a member that had 5 entries
//! ```
//!
//! So nodes compare their [`Lineage`] before they exchange anything.

use std::fmt;

use crate::handshake::HandshakeError;

/// Identifies one history of one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lineage {
    /// The application, which defines what the entries mean.
    pub application: Application,
    /// The cluster id, which clients see too.
    pub cluster: u64,
    /// Changes whenever a new cluster is forced.
    pub epoch: Epoch,
}

impl Lineage {
    /// The lineage of a newly bootstrapped cluster, which is in the first epoch.
    pub fn new(application: &str, cluster: u64) -> Lineage {
        Lineage { application: Application::new(application), cluster, epoch: Epoch::FIRST }
    }

    /// Checks that a peer's log has the same history.
    ///
    /// # Errors
    ///
    /// The [`HandshakeError`] for the first part that differs.
    pub fn check(&self, peer: &Lineage) -> Result<(), HandshakeError> {
        if peer.application != self.application {
            Err(HandshakeError::Application { expected: self.application, found: peer.application })
        } else if peer.cluster != self.cluster {
            Err(HandshakeError::Cluster { expected: self.cluster, found: peer.cluster })
        } else if peer.epoch != self.epoch {
            Err(HandshakeError::Epoch { expected: self.epoch, found: peer.epoch })
        } else {
            Ok(())
        }
    }
}

/// The name of a replicated state machine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Application([u8; Application::MAX_BYTES]);

impl Application {
    /// The maximum length of a name, in bytes. Longer names are truncated.
    pub const MAX_BYTES: usize = 32;

    /// Truncates the name to [`Application::MAX_BYTES`], and replaces every byte that is not
    /// printable ASCII with `_`, so that a peer's name can be logged as it is.
    pub fn new(name: &str) -> Application {
        let mut padded = [0; Application::MAX_BYTES];
        for (slot, byte) in padded.iter_mut().zip(name.bytes()) {
            *slot = if byte.is_ascii_graphic() { byte } else { b'_' };
        }
        Application(padded)
    }
}

impl fmt::Display for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(String::from_utf8_lossy(&self.0).trim_end_matches('\0'))
    }
}

impl fmt::Debug for Application {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

/// Distinguishes the histories that share a cluster id.
///
/// The upper 16 bits count how often a new cluster was forced. Of two histories, the one with the
/// lower count is the abandoned one. The remaining bits are random. If an operator forces a new
/// cluster on two members independently, the two get different epochs and reject each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epoch(pub u64);

impl Epoch {
    /// The epoch of a new cluster.
    pub const FIRST: Epoch = Epoch(0);

    const RANDOM_BITS: u32 = 48;
    const RANDOM_MASK: u64 = (1 << Epoch::RANDOM_BITS) - 1;

    /// The epoch that follows this one when an operator forces a new cluster.
    pub fn next(self, random: u64) -> Epoch {
        let forces = u64::from(self.forces().saturating_add(1));
        Epoch((forces << Epoch::RANDOM_BITS) | (random & Epoch::RANDOM_MASK))
    }

    /// Whether this epoch is later than `other`, judging by how many times a new cluster was
    /// forced.
    pub fn supersedes(self, other: Epoch) -> bool {
        self.forces() > other.forces()
    }

    fn forces(self) -> u16 {
        (self.0 >> Epoch::RANDOM_BITS) as u16
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Epoch::FIRST {
            return f.write_str("0");
        }
        write!(f, "{}-{:012x}", self.forces(), self.0 & Epoch::RANDOM_MASK)
    }
}

/// The error returned when a string is not a valid [`Epoch`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("an epoch looks like 0 or 1-5b0e7c41d29a")]
pub struct InvalidEpoch;

impl std::str::FromStr for Epoch {
    type Err = InvalidEpoch;

    fn from_str(text: &str) -> Result<Epoch, InvalidEpoch> {
        let (forces, random) = text.split_once('-').unwrap_or((text, "0"));
        let forces: u16 = forces.parse().map_err(|_| InvalidEpoch)?;
        let random = u64::from_str_radix(random, 16).map_err(|_| InvalidEpoch)?;
        let epoch = Epoch((u64::from(forces) << Epoch::RANDOM_BITS) | random);
        if epoch.to_string() == text { Ok(epoch) } else { Err(InvalidEpoch) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn independent_forces_differ_and_neither_supersedes_the_other() {
        let one = Epoch::FIRST.next(0);
        let other = Epoch::FIRST.next(u64::MAX);
        assert_ne!(one, other);
        assert!(!one.supersedes(other) && !other.supersedes(one));
        assert!(one.supersedes(Epoch::FIRST) && one.next(0).supersedes(other));
        assert_eq!(other.to_string(), "1-ffffffffffff");
    }

    #[test]
    fn an_epoch_is_parsed_only_as_it_is_displayed() {
        for epoch in [Epoch::FIRST, Epoch::FIRST.next(0), Epoch::FIRST.next(7).next(u64::MAX)] {
            assert_eq!(epoch.to_string().parse(), Ok(epoch));
        }
        for text in ["", "1", "1-", "1-abc", "0-000000000000", "1-1000000000000", "true"] {
            assert_eq!(text.parse::<Epoch>(), Err(InvalidEpoch), "{text}");
        }
    }

    #[test]
    fn any_name_survives_being_printed() {
        for name in ["", "counter", "two\nlines\0", &"é".repeat(40)] {
            let application = Application::new(name);
            assert_eq!(Application::new(&application.to_string()), application);
        }
    }
}
