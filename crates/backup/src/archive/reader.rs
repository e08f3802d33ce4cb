//! Reads the segments of one generation in order, and checks that each continues where the previous
//! one ends.

use std::collections::VecDeque;

use balsa_proto::balsa::standby::v1::{Generation, Segment};
use tokio::task::JoinHandle;

use super::{Archive, Keyed, SEGMENTS, SNAPSHOTS, numbered, unencrypted};
use crate::error::{Error, restorable};

/// How many segments are fetched concurrently. A request to a bucket has a high latency, even for a
/// small segment.
const READ_AHEAD: usize = 8;

/// The result of reading the next segment.
pub(crate) enum Next {
    Segment(Box<Segment>),
    /// There is no further segment yet.
    End,
    /// The reader's generation has ended. The value is the generation that follows it.
    NewGeneration(Generation),
}

/// A segment and its key, or `None` if the segment does not exist.
type Fetched = Result<Option<Keyed<Segment>>, Error>;

pub(crate) struct SegmentReader {
    archive: Archive,
    /// The id of the generation.
    generation: u64,
    next: u64,
    /// The last revision that has been read. No revision before it is missing.
    revision: i64,
    /// One more than the highest segment number seen in a listing of the archive. A missing segment
    /// with a lower number has been lost, and is not merely unwritten.
    listed_end: u64,
    /// Whether an object before the segment `next` was encrypted. All later ones must be, too.
    is_encrypted: bool,
    /// The running downloads of the segment `next` and of the segments after it.
    ahead: VecDeque<JoinHandle<Fetched>>,
}

impl SegmentReader {
    /// Opens a reader that starts at the segment `first`. `revision` is the last revision that the
    /// caller already has. The reader uses it to detect missing revisions before the first segment.
    pub(crate) async fn open(
        archive: &Archive,
        generation: u64,
        first: u64,
        revision: i64,
    ) -> Result<SegmentReader, Error> {
        let previous = first.saturating_sub(1);
        let is_encrypted = archive.keys().is_some()
            && (archive.is_encrypted(SNAPSHOTS, previous).await?
                || archive.is_encrypted(SEGMENTS, previous).await?);

        let mut reader = SegmentReader {
            archive: archive.clone(),
            generation,
            next: first,
            revision,
            listed_end: first,
            is_encrypted,
            ahead: VecDeque::new(),
        };
        reader.list().await?;
        Ok(reader)
    }

    /// Lists the segments after the reader's position. The listing tells a lost segment from one
    /// that is not written yet: a missing segment is lost if a later segment exists.
    pub(crate) async fn list(&mut self) -> Result<(), Error> {
        if let Some(last) = self.archive.segment_numbers(self.next).await?.last() {
            self.listed_end = last + 1;
        }
        Ok(())
    }

    /// The number of the segment that is read next.
    pub(crate) fn position(&self) -> u64 {
        self.next
    }

    /// One more than the highest segment number seen in a listing of the archive.
    pub(crate) fn listed_end(&self) -> u64 {
        self.listed_end
    }

    /// Reads a segment. The reader must not be used after an error.
    pub(crate) async fn next(&mut self) -> Result<Next, Error> {
        self.read().await.map_err(|error| match error {
            Error::Broken { problem, .. } => {
                Error::Broken { problem, last_revision: Some(self.revision) }
            }
            Error::Key(why) => Error::Key(why + &restorable(Some(self.revision))),
            error => error,
        })
    }

    async fn read(&mut self) -> Result<Next, Error> {
        let name = numbered(SEGMENTS, self.next);
        let segment = match self.fetch().await? {
            Some((_, None)) if self.is_encrypted => return Err(Error::broken(unencrypted(&name))),
            Some((segment, key)) => {
                self.is_encrypted = key.is_some();
                segment
            }
            None if self.next < self.listed_end => {
                return Err(Error::broken(format!("{name} is missing")));
            }
            None => return Ok(Next::End),
        };

        let generation = segment.generation.clone().unwrap_or_default();
        let is_other = generation.id != self.generation;
        if is_other
            && generation.previous_id == self.generation
            && generation.first_segment == self.next
        {
            return Ok(Next::NewGeneration(generation));
        }
        if is_other {
            return Err(Error::broken(format!("{name} belongs to another archive or generation")));
        }
        if segment.last_revision.saturating_sub(segment.revisions.len() as i64) > self.revision {
            return Err(Error::broken(format!("{name} does not continue the history")));
        }

        self.next += 1;
        self.revision = self.revision.max(segment.last_revision);
        Ok(Next::Segment(Box::new(segment)))
    }

    async fn fetch(&mut self) -> Fetched {
        let end = self.listed_end.min(self.next + READ_AHEAD as u64);
        for number in self.next + self.ahead.len() as u64..end {
            let archive = self.archive.clone();
            self.ahead
                .push_back(tokio::spawn(async move { archive.read_segment_and_key(number).await }));
        }

        match self.ahead.pop_front() {
            Some(fetch) => fetch.await.expect("fetching a segment does not panic"),
            None => self.archive.read_segment_and_key(self.next).await,
        }
    }
}

impl Drop for SegmentReader {
    fn drop(&mut self) {
        self.ahead.iter().for_each(JoinHandle::abort);
    }
}
