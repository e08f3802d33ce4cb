//! The cutover: replaces a source cluster with its standby, without losing a write.
//!
//! ```text
//!   check ─▶ fence ─▶ catch up ─▶ prepare ─▶ stop the source ─▶ read the archive ─▶ promote
//!            └─ a failure here unfences ─┘   └───────── from here on, only retry ─────────┘
//! ```
//!
//! The source must be stopped before the standby is promoted. A fence only blocks writes, so a
//! fenced source would go on serving stale reads and confirming locks.
//!
//! Once the source is stopped, it cannot be asked for its last revision, its leases or its members.
//! The step *prepare* therefore stores this information in the standby beforehand. If the command
//! is interrupted after that step, a second run can finish the cutover.
//!
//! Anybody can clear the fence, even between two runs of the command. So the cutover keeps looking
//! for [`Evidence`] that the source has accepted writes after it was fenced. It polls each member
//! of the source for as long as that member responds, and checks the archive once all members are
//! down. If it finds any evidence, it cancels the preparation, so that a later run cannot rely on
//! it.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Duration;

use balsa_proto::balsa::standby::v1::standby_command::Command;
use balsa_proto::balsa::standby::v1::{
    self as wire, Claim, LeaseGrant, PrepareCutover, StatusResponse, UsersVersion,
};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use crate::archive::{Archive, End, Head};
use crate::cluster::{Cluster, Connection, Connector};
use crate::error::Error;
use crate::fence::{Fence, corruption_alarms, unfence};
use crate::record::SEGMENT_INTERVAL;
use crate::restore::REVISION_BUMP;
use crate::standby::{
    Standby, archive_head, check_history, check_source, check_unclaimed, healthy_state, lag,
    standby_state,
};
use crate::time::Timestamp;

/// How recently the hashes of the source and the standby must have been compared, and found equal,
/// for a cutover to begin.
const MAX_VERIFICATION_AGE: Duration = Duration::from_secs(60 * 60);

/// The backoff between retries. It is short, because clients cannot write during a cutover.
const QUICK_BACKOFF: Duration = Duration::from_millis(20);

/// How often a forced promotion checks whether the standby still receives new segments.
const SILENCE_POLL: Duration = Duration::from_millis(200);

const NOT_RECORDED: &str =
    "the archive does not record the promotion, so make sure that no cluster is rebuilt from it";

/// A source, and the standby that is to replace it.
#[derive(Debug)]
pub struct Cutover<'a> {
    source: Cluster<'a>,
    standby: Standby<'a>,
    timeout: Duration,
}

impl<'a> Cutover<'a> {
    /// Creates a cutover without starting it. `timeout` limits each wait: for the standby to catch
    /// up, and for the stopped source to close its ports.
    pub fn new(source: &'a dyn Connector, standby: Standby<'a>, timeout: Duration) -> Cutover<'a> {
        Cutover { source: Cluster::source(source), standby, timeout }
    }

    /// Checks the preconditions of a cutover, without changing anything. Returns one endpoint for
    /// each member of the source.
    ///
    /// # Errors
    ///
    /// If a precondition is not met. The message says which.
    pub async fn check(&self, archive: &Archive) -> Result<Vec<String>, Error> {
        let state = healthy_state(self.standby.status().await?)?;
        let source = self.source.connect().await?;
        let header = source.header().await?;
        check_source(&state, header.cluster_id)?;
        check_history(&source, archive, &state).await?;
        let claim = archive.end().await?.head.and_then(|head| head.claim);
        check_unclaimed(claim, self.standby.cluster.connect().await?.header().await?.cluster_id)?;

        // A time far in the future is rejected too: it comes from a wrong clock, so the
        // verification may be old.
        let is_recent = |verified: &wire::Verification| {
            Duration::from_millis(verified.time_ms.abs_diff(Timestamp::now().0))
                <= MAX_VERIFICATION_AGE
        };
        let Some(verified) = state.verified.filter(is_recent) else {
            let why = "no hashes were compared within the last hour: run `kvctl standby verify`";
            return Err(Error::Rejected(why.to_owned()));
        };
        let (fences, corrupt) = corruption_alarms(&source).await?;
        if let Some(member) = corrupt.first() {
            return Err(Error::Rejected(format!("the source's member {member:x} is corrupt")));
        }
        if !fences.is_empty() {
            self.log(
                "the source is fenced already, and accepts no writes until a cutover finishes or \
                 is aborted",
            );
        }
        self.check_users(&source).await?;

        // All members must respond now. Otherwise an unreachable member could later be mistaken for
        // a stopped one.
        let members = self.source.connect_to_members().await?;
        let standby_members = self.standby.cluster.connect_to_members().await?.len();

        self.standby.wait_for(source.header().await?.revision, self.timeout).await?;
        self.log(&format!(
            "all {} members of the source and {standby_members} of the standby respond; the \
             hashes were equal at revision {}; the standby is {:?} behind the source",
            members.len(),
            verified.revision,
            lag(&state).unwrap_or_default()
        ));
        Ok(members.into_iter().map(|member| member.endpoint).collect())
    }

    /// Runs the cutover, or finishes an interrupted one. Returns the revision at which the standby
    /// took over.
    ///
    /// `stop_source` must stop all members of the source permanently, and must succeed if they are
    /// stopped already. If the future `interrupted` completes before `stop_source` is called, the
    /// cutover is cancelled.
    ///
    /// # Errors
    ///
    /// If any step fails. The message says in which state the source is left.
    pub async fn run(
        &self,
        archive: &Archive,
        stop_source: impl AsyncFnOnce() -> Result<(), String>,
        interrupted: impl Future<Output = ()>,
    ) -> Result<i64, Error> {
        let status = self.standby.status().await?;
        let interrupted = async {
            interrupted.await;
            Error::Rejected("the cutover was interrupted".to_owned())
        };
        let cutover = match healthy_state(status)?.cutover {
            None => self.begin(archive, interrupted).await?,
            Some(cutover) => tokio::select! {
                biased;
                error = interrupted => return Err(unfinished(error)),
                resumed = self.resume(archive, cutover) => resumed?,
            },
        };

        self.stop(&cutover, stop_source).await?;
        self.check_archive(archive, cutover.revision).await?;
        match self.record_promotion(archive, cutover.revision, cutover.revision).await {
            Ok(()) => {}
            Err(rival @ Error::Rejected(_)) => return Err(unfinished(rival)),
            // The source is stopped and its clients are waiting, so promote the standby even if the
            // archive cannot be written.
            Err(error) => self.log(&format!("{NOT_RECORDED}: {error}")),
        }
        self.promote(cutover.revision).await.map_err(unfinished)?;
        Ok(cutover.revision)
    }

    /// Aborts an interrupted cutover, and clears all fences of the source.
    ///
    /// # Errors
    ///
    /// If the standby is unreachable or already promoted, or the source does not respond.
    pub async fn abort(&self) -> Result<(), Error> {
        let state = standby_state(self.standby.status().await?)?;
        check_source(&state, self.source.connect().await?.header().await?.cluster_id)?;

        self.execute(Command::CancelCutover(true)).await?;
        unfence(self.source.connector).await.map(drop)
    }

    /// Promotes the standby after its source is lost, and returns the last revision that it
    /// replayed.
    ///
    /// The standby first replays the rest of the archive. The call then waits for twice the
    /// timeout, to check that the source is really down.
    ///
    /// Writes that the archive lacks are lost, although clients may have seen them. So the
    /// standby's revision is raised by at least [`REVISION_BUMP`], which makes clients reload their
    /// data.
    ///
    /// Normally the call fails if the archive cannot be used, or has writes that the standby cannot
    /// replay. With `ignores_archive`, these two problems are only logged.
    ///
    /// # Errors
    ///
    /// [`Error::Diverged`] if the standby differs from its source. [`Error::Rejected`] if something
    /// listens at an endpoint of the source, if the standby receives a new segment during the wait,
    /// or if there is a problem with the archive.
    pub async fn force(
        &self,
        archive: Option<&Archive>,
        ignores_archive: bool,
    ) -> Result<i64, Error> {
        let listening = self.source.listening(self.source.connector.endpoints()).await;
        if !listening.is_empty() {
            return Err(Error::Rejected(format!(
                "the source still listens at {}: stop it for good, or run a cutover",
                listening.join(", ")
            )));
        }

        let tolerate = |error| match error {
            Error::Diverged(_) => Err(error),
            _ if ignores_archive => {
                self.log(&format!("ignoring the archive: {error}"));
                Ok(())
            }
            Error::Key(_) => Err(error),
            _ => Err(Error::Rejected(format!(
                "{error}. To promote the standby as it is, although the archive may have later \
                 writes, add --ignore-archive"
            ))),
        };
        let catch_up = async || match archive {
            Some(archive) => self.standby.catch_up(archive).await.or_else(tolerate),
            None => Ok(()),
        };
        healthy_state(self.standby.status().await?)?;
        self.check_silence(catch_up).await?;

        let revision = self.standby.status().await?.revision;
        let mut bump = REVISION_BUMP;
        if let Some(archive) = archive {
            let record = async {
                let highest = archive.highest_revision().await?.max(revision);
                bump = highest.abs_diff(revision).saturating_add(REVISION_BUMP);
                let first = archive.reserve(highest, REVISION_BUMP).await?;
                bump = first.abs_diff(revision);
                self.record_promotion(
                    archive,
                    if ignores_archive { highest } else { revision },
                    first,
                )
                .await
            };
            if let Err(error) = record.await {
                tolerate(error)?;
                self.log(NOT_RECORDED);
            }
        }

        let connection = self.standby.cluster.connect().await?;
        let promoted = connection.execute(Command::ForcePromote(bump)).await?;
        Ok(promoted.revision.saturating_sub_unsigned(bump))
    }

    /// Fails if the standby receives a new segment within twice the timeout, which shows that the
    /// source is alive.
    ///
    /// Checking that the source's ports are closed is not enough, because the operator may have
    /// mistyped the endpoints. The age of the last segment is no reliable sign either, because
    /// computing it would compare the clocks of two machines.
    async fn check_silence(
        &self,
        catch_up: impl AsyncFn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let heard_at = async || {
            let state = healthy_state(self.standby.status().await?)?;
            Ok::<_, Error>(state.position.map(|position| position.time_ms))
        };
        catch_up().await?;
        let before = heard_at().await?;

        let silence = 2 * self.timeout;
        self.log(&format!("checking for {silence:?} that the source stays silent"));
        let start = Instant::now();
        let mut is_over = false;
        while !is_over {
            sleep(SILENCE_POLL).await;
            is_over = start.elapsed() >= silence;
            if is_over {
                // Replay the archive here, since `kvctl standby follow` may not be running.
                catch_up().await?;
            }
            if heard_at().await? != before {
                let why = "the recorder has heard from the source, or the standby is still catching \
                           up. If the source is really down, try again";
                return Err(Error::Rejected(why.to_owned()));
            }
        }
        Ok(())
    }

    /// Records the promotion in the archive. This prevents a later rebuild of the source, which
    /// would leave two clusters serving the same data.
    ///
    /// `last` is the last revision of the source that the standby has replayed. The call fails if
    /// the archive has a later revision. `revision` is the revision from which the promoted standby
    /// continues.
    async fn record_promotion(
        &self,
        archive: &Archive,
        last: i64,
        revision: i64,
    ) -> Result<(), Error> {
        let cluster = self.standby.cluster.connect().await?.header().await?.cluster_id;
        let claim = Some(Claim { cluster, revision, is_promotion: true, ..Claim::default() });
        let append = async {
            loop {
                let End { head, damage } = archive.end().await?;
                // Do not append to a damaged end, because the new segment would hide the damage.
                damage.map_or(Ok(()), |problem| Err(Error::broken(problem)))?;
                let head = head.ok_or_else(|| Error::broken("the archive is empty".to_owned()))?;
                check_unclaimed(head.claim, cluster)?;
                if head.revision > last {
                    let why =
                        format!("the archive has later writes, up to revision {}", head.revision);
                    return Err(Error::Rejected(why));
                }
                match archive.append(Head { claim, ..head }).await {
                    // The recorder has stored its last segment meanwhile.
                    Err(Error::SecondRecorder(_)) => sleep(QUICK_BACKOFF).await,
                    outcome => return outcome,
                }
            }
        };
        let late = |_| Error::Unavailable("the archive does not respond".to_owned());
        timeout(self.timeout, append).await.map_err(late)?
    }

    /// Checks the preconditions, fences the source and prepares the standby. After a failure, it
    /// tries to unfence the source.
    async fn begin(
        &self,
        archive: &Archive,
        interrupted: impl Future<Output = Error>,
    ) -> Result<wire::Cutover, Error> {
        tokio::pin!(interrupted);
        let endpoints = tokio::select! {
            biased;
            error = &mut interrupted => return Err(error),
            checked = self.check(archive) => checked?,
        };

        let fence = Fence::new();
        let frozen = tokio::select! {
            biased;
            error = interrupted => Err(error),
            frozen = self.freeze(archive, fence, endpoints) => frozen,
        };
        let may_be_prepared = frozen.is_ok();
        let error = match async { self.prepare(frozen?).await }.await {
            Ok(cutover) => return Ok(cutover),
            Err(error) => error,
        };

        // Unfence the source first, because its clients are waiting. If cancelling at the standby
        // fails afterwards, the standby drops the preparation when it replays the source's next
        // revision.
        let lift = self.retry(async || {
            let source = self.source.connect().await?;
            fence.clear(&source).await?;
            corruption_alarms(&source).await
        });
        let state = match lift.await {
            Ok((fences, _)) if fences.is_empty() => "The source is unfenced, and accepts writes",
            Ok(_) => "The source has an earlier fence: try again, or run `kvctl standby abort`",
            Err(_) => "The source may be fenced: try again, or run `kvctl standby abort`",
        };
        if may_be_prepared {
            let _ = self.execute(Command::CancelCutover(true)).await;
        }
        Err(Error::Rejected(format!("{error}. {state}")))
    }

    /// Resumes a cutover that an earlier run has prepared.
    ///
    /// The source may have been unfenced in between. So if a majority of its members is still
    /// running, it is fenced and the standby is prepared again.
    async fn resume(
        &self,
        archive: &Archive,
        cutover: wire::Cutover,
    ) -> Result<wire::Cutover, Error> {
        // A missing key must be noticed before the source is stopped. Later steps handle an outage.
        if let Ok(Err(error @ Error::Key(_))) = timeout(self.timeout, archive.end()).await {
            return Err(unfinished(error));
        }

        self.log(&format!("resuming the cutover at revision {}", cutover.revision));
        let endpoints = &cutover.source_endpoints;
        let listening = self.source.listening(endpoints).await;
        let has_quorum = 2 * listening.len() > endpoints.len();

        let ask = async |endpoint: &String| {
            let read = async {
                Evidence::at_member(&self.source.connect_to(endpoint).await?, has_quorum).await
            };
            // A member may be impossible to ask, because a login needs a quorum. The archive is
            // checked later in any case.
            let cannot_ask = |error: &Error| self.log(&format!("cannot ask {endpoint}: {error}"));
            read.await.inspect_err(cannot_ask).ok()?.against(cutover.revision)
        };
        let doubt = join_all(listening.iter().map(ask)).await.into_iter().flatten().next();

        if !has_quorum {
            if let Some(doubt) = doubt {
                return Err(self.cancel(&doubt).await);
            }
            // The recorder may still be storing the source's last writes.
            sleep(2 * SEGMENT_INTERVAL).await;
            return Ok(cutover);
        }

        if doubt.is_some() {
            self.execute(Command::CancelCutover(true)).await.map_err(unfinished)?;
        }
        let frozen = self.freeze(archive, Fence::new(), cutover.source_endpoints).await;
        self.prepare(frozen.map_err(unfinished)?).await.map_err(unfinished)
    }

    /// Fences the source, reads its leases, and waits for the standby to reach its last revision.
    async fn freeze(
        &self,
        archive: &Archive,
        fence: Fence,
        source_endpoints: Vec<String>,
    ) -> Result<PrepareCutover, Error> {
        let source = self.source.connect().await?;
        check_history(&source, archive, &healthy_state(self.standby.status().await?)?).await?;

        // Looking up a TTL takes one call per lease, so do most of that before the fence blocks
        // clients. The standby's own leases cannot be used instead: it may lack leases that have no
        // keys, and a lease id may have been reused with another TTL.
        let known = source.lease_ttls(source.lease_ids().await?).await?;

        fence.raise(&source).await?;
        let revision = source.header().await?.revision;
        self.log(&format!("fenced the source at revision {revision}"));

        let (leases, ()) = tokio::try_join!(
            update_leases(&source, known),
            self.standby.wait_for(revision, self.timeout)
        )?;

        let (fences, _) = corruption_alarms(&source).await?;
        if !fences.contains(&fence) || source.header().await?.revision != revision {
            return Err(Error::Rejected("something has cleared the fence".to_owned()));
        }
        self.check_users(&source).await?;

        Ok(PrepareCutover { cutover: Some(wire::Cutover { revision, source_endpoints }), leases })
    }

    async fn prepare(&self, request: PrepareCutover) -> Result<wire::Cutover, Error> {
        let cutover = request.cutover.clone().unwrap_or_default();
        let leases = request.leases.len();
        self.execute(Command::PrepareCutover(request)).await?;
        self.log(&format!("the standby has revision {} and {leases} leases", cutover.revision));
        Ok(cutover)
    }

    /// Stops the source. Meanwhile, polls its members for signs of writes after the fence.
    async fn stop(
        &self,
        cutover: &wire::Cutover,
        stop_source: impl AsyncFnOnce() -> Result<(), String>,
    ) -> Result<(), Error> {
        let mut doubt = None;
        // Cancel the preparation as soon as there is evidence. If this process were killed, the
        // stop command would still finish, and the evidence would be gone.
        let observe = async {
            let endpoints = cutover.source_endpoints.iter();
            let mut members: FuturesUnordered<_> =
                endpoints.map(|endpoint| self.observe(endpoint, cutover.revision)).collect();
            if let Some(found) = members.next().await {
                self.cancel(doubt.insert(found)).await;
            }
            pending().await
        };
        let stopped = tokio::select! {
            biased;
            never = observe => never,
            stopped = self.stop_members(cutover, stop_source) => stopped,
        };

        match doubt {
            Some(doubt) => Err(self.cancel(&doubt).await),
            None => stopped.map_err(unfinished),
        }
    }

    /// Polls one member of the source, and returns only if the member shows signs of a write after
    /// `revision`. The result describes those signs.
    async fn observe(&self, endpoint: &str, revision: i64) -> String {
        loop {
            if let Ok(member) = self.source.connect_to(endpoint).await {
                while let Ok(evidence) = Evidence::at_member(&member, true).await {
                    if let Some(doubt) = evidence.against(revision) {
                        return doubt;
                    }
                    sleep(QUICK_BACKOFF).await;
                }
            }
            sleep(QUICK_BACKOFF).await;
        }
    }

    async fn stop_members(
        &self,
        cutover: &wire::Cutover,
        stop_source: impl AsyncFnOnce() -> Result<(), String>,
    ) -> Result<(), Error> {
        self.log("stopping the source");
        let not_stopped = |why| Error::Rejected(format!("cannot stop the source: {why}"));
        stop_source().await.map_err(not_stopped)?;

        let has_stopped = async || {
            let listening = self.source.listening(&cutover.source_endpoints).await;
            if listening.is_empty() {
                return Ok(());
            }
            Err(Error::Unavailable(format!("the source still listens at {}", listening.join(", "))))
        };
        self.retry(has_stopped).await?;
        self.log("the source is stopped");
        Ok(())
    }

    /// Fails if the archive or the standby has a write after `revision`, or if the archive has
    /// newer users than the standby.
    ///
    /// Users must be checked because a fence does not block changes to them.
    async fn check_archive(&self, archive: &Archive, revision: i64) -> Result<(), Error> {
        let read = async || {
            let status = self.standby.status().await?;
            let replayed = status.revision;
            let head = archive_head(archive, &standby_state(status)?).await?;
            let users = self.standby.cluster.connect().await?.users_version().await?;
            Ok((
                head.revision.max(replayed),
                head.users.is_some_and(|theirs| are_newer(theirs, users)),
            ))
        };
        let (recorded, has_newer_users) = self.retry(read).await.map_err(unfinished)?;

        let evidence = Evidence { revision: recorded, is_unfenced: false };
        let users = has_newer_users.then(|| "the source's users or roles have changed".to_owned());
        match evidence.against(revision).or(users) {
            Some(doubt) => Err(self.cancel(&doubt).await),
            None => Ok(()),
        }
    }

    /// Cancels the prepared cutover at the standby, and returns the error to report.
    async fn cancel(&self, doubt: &str) -> Error {
        let warning = match self.execute(Command::CancelCutover(true)).await {
            Ok(_) => String::new(),
            Err(error) => format!(
                ". The prepared cutover could not be cancelled at the standby ({error}), so do \
                 not repeat the cutover while the source is down"
            ),
        };
        Error::Rejected(format!(
            "{doubt}, so the standby may lack writes, and is not promoted. Start the source again, and \
             repeat the cutover. If the source is lost, run `kvctl standby promote --force`{warning}"
        ))
    }

    async fn promote(&self, revision: i64) -> Result<(), Error> {
        let promote = async || {
            let connection = self.standby.cluster.connect().await?;
            // An earlier attempt may have succeeded without a response.
            if connection.standby_status().await?.standby.is_some() {
                connection.execute(Command::Promote(revision)).await?;
            }
            Ok(())
        };
        self.retry(promote).await
    }

    async fn check_users(&self, source: &Connection) -> Result<(), Error> {
        let read = async || self.standby.cluster.connect().await?.users_version().await;
        let theirs = source.users_version().await?;
        let ours = self.retry(read).await?;
        if theirs == ours {
            return Ok(());
        }

        let standby = self.standby.cluster.connect().await?;
        let mut names =
            differences(&source.users_and_roles().await?, &standby.users_and_roles().await?);
        if theirs.is_auth_enabled != ours.is_auth_enabled {
            names.push("whether authentication is enabled".to_owned());
        }
        if names.is_empty() {
            names.push("either a password has changed, or a change was made and undone".to_owned());
        }
        Err(Error::Rejected(format!(
            "the source's users or roles have changed since the standby was restored: {}. Users \
             and roles are copied only with a snapshot, so wait for the recorder's next snapshot, \
             and restore a new standby from `kvctl backup download`",
            names.join(", ")
        )))
    }

    async fn execute(&self, command: Command) -> Result<StatusResponse, Error> {
        let attempt = async || self.standby.cluster.connect().await?.execute(command.clone()).await;
        self.retry(attempt).await
    }

    /// Repeats a step after transient errors, until the timeout.
    async fn retry<T>(&self, attempt: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
        let start = Instant::now();
        loop {
            match attempt().await {
                Err(error) if error.is_transient() && start.elapsed() < self.timeout => {}
                outcome => return outcome,
            }
            sleep(QUICK_BACKOFF).await;
        }
    }

    fn log(&self, message: &str) {
        (self.standby.log)(message);
    }
}

/// An observation that may show that the source accepted writes after it was fenced. It comes from
/// a member of the source, from the archive or from the standby.
#[derive(Clone, Copy, Debug)]
struct Evidence {
    revision: i64,
    /// Whether the source is known to have no fence.
    is_unfenced: bool,
}

impl Evidence {
    /// Asks a member of the source for its revision. If `reads_alarms` is set, also checks whether
    /// the fence is still in place, which needs a quorum.
    async fn at_member(member: &Connection, reads_alarms: bool) -> Result<Evidence, Error> {
        let revision = member.member_header().await?.revision;
        let is_unfenced = reads_alarms
            && corruption_alarms(member).await.is_ok_and(|(fences, _)| fences.is_empty());
        Ok(Evidence { revision, is_unfenced })
    }

    /// Checks this evidence against `fenced_at`, the revision at which the source was fenced.
    /// Returns a description if the source may have acknowledged a later write.
    ///
    /// A member with a lower revision proves nothing: it is lagging, or has lost its data.
    fn against(self, fenced_at: i64) -> Option<String> {
        if self.revision > fenced_at {
            let revision = self.revision;
            return Some(format!(
                "the source was fenced at revision {fenced_at}, but has reached {revision}"
            ));
        }
        (self.is_unfenced && self.revision == fenced_at)
            .then(|| "something has cleared the source's fence".to_owned())
    }
}

/// Whether the archive has a newer version of the users and roles than the standby.
///
/// The versions can also differ because the archive's version is the older one. That happens if the
/// standby was restored from a snapshot that the recorder took after its last poll of the users.
fn are_newer(recorded: UsersVersion, standby: UsersVersion) -> bool {
    recorded != standby && recorded.auth_revision >= standby.auth_revision
}

/// Returns all current leases of a source, ordered by id. `known` has leases whose TTLs were read
/// earlier. These TTLs are reused, so that only the TTLs of new leases are looked up.
async fn update_leases(
    source: &Connection,
    mut known: Vec<LeaseGrant>,
) -> Result<Vec<LeaseGrant>, Error> {
    let mut ids = source.lease_ids().await?;
    known.retain(|lease| ids.binary_search(&lease.id).is_ok());
    ids.retain(|id| known.binary_search_by_key(id, |lease| lease.id).is_err());

    known.extend(source.lease_ttls(ids).await?);
    known.sort_unstable_by_key(|lease| lease.id);
    Ok(known)
}

/// The keys that are in only one of the two maps, or that have different values in them.
fn differences(one: &BTreeMap<String, String>, other: &BTreeMap<String, String>) -> Vec<String> {
    let only_other = other.keys().filter(|name| !one.contains_key(*name));
    let changed = one.keys().filter(|name| one.get(*name) != other.get(*name));
    changed.chain(only_other).cloned().collect()
}

/// The error for a cutover that is prepared, and must be finished or aborted.
fn unfinished(error: Error) -> Error {
    Error::Rejected(format!(
        "{error}. The cutover is unfinished, and the source accepts no writes: run this command \
         again. To go back instead, run `kvctl standby abort --source-endpoints …` while the \
         source is up"
    ))
}
