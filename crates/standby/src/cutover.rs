//! Hands the clients of a source over to its standby, without losing a write.
//!
//! ```text
//!   check ─▶ fence ─▶ catch up ─▶ prepare ─▶ stop the source ─▶ promote
//!            └─ a failure here unfences ─┘   └─ from here on, only retry ─┘
//! ```
//!
//! A fenced source still confirms stale reads and locks, so it must be stopped before the standby is
//! promoted. Once it is stopped, it can no longer tell its last revision, its leases or its members.
//! *Prepare* therefore stores them in the standby, and a second run can finish from there.

use std::time::Duration;

use balsa_proto::balsa::standby::v1::standby_command::Command;
use balsa_proto::balsa::standby::v1::{self as wire, PrepareCutover, StatusResponse};
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Connection, Connector};
use crate::error::Error;
use crate::fence::{Fence, corruption_alarms, unfence};
use crate::restore::REVISION_BUMP;
use crate::standby::{Standby, check_source, healthy_state, lag, standby_state};
use crate::time::Timestamp;

/// A cutover needs an equal hash that is at most this old.
const MAX_VERIFICATION_AGE: Duration = Duration::from_secs(60 * 60);

/// The pause between attempts while clients wait.
const QUICK_BACKOFF: Duration = Duration::from_millis(20);

/// A source, and the standby that is to replace it.
#[derive(Debug)]
pub struct Cutover<'a> {
    source: Cluster<'a>,
    standby: Standby<'a>,
    timeout: Duration,
}

impl<'a> Cutover<'a> {
    /// `timeout` limits each wait: for the standby to catch up, and for the stopped source to close
    /// its ports.
    pub fn new(source: &'a dyn Connector, standby: Standby<'a>, timeout: Duration) -> Cutover<'a> {
        Cutover { source: Cluster::source(source), standby, timeout }
    }

    /// Checks all that a cutover needs, and changes nothing. Returns one endpoint for each member of
    /// the source.
    ///
    /// # Errors
    ///
    /// What is missing.
    pub async fn check(&self) -> Result<Vec<String>, Error> {
        let state = healthy_state(self.standby.status().await?)?;
        let source = self.source.connect().await?;
        let header = source.header().await?;
        check_source(&state, header.cluster_id)?;

        let is_recent =
            |it: &wire::Verification| Timestamp(it.time_ms).elapsed() <= MAX_VERIFICATION_AGE;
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
                "the source is fenced already, and accepts no writes until a cutover or an abort",
            );
        }
        self.check_users(&source).await?;

        // A member that does not respond now could not be told from a stopped one later.
        let members = self.source.connect_to_members().await?;
        let standby_members = self.standby.cluster.connect_to_members().await?.len();

        self.standby.wait_for(source.header().await?.revision, self.timeout).await?;
        self.log(&format!(
            "all {} members of the source and {standby_members} of the standby respond; the hashes \
             were equal at revision {}; the standby was last fed {:?} ago",
            members.len(),
            verified.revision,
            lag(&state).unwrap_or_default()
        ));
        Ok(members.into_iter().map(|member| member.endpoint).collect())
    }

    /// Runs the cutover, or finishes an interrupted one. Returns the revision at which the standby
    /// took over.
    ///
    /// `stop_source` must stop all members for good, and must succeed if they are stopped already.
    /// `interrupted` cancels the cutover, unless it has begun to stop them.
    ///
    /// # Errors
    ///
    /// The text says in which state the source is left.
    pub async fn run(
        &self,
        stop_source: impl AsyncFnOnce() -> Result<(), String>,
        interrupted: impl Future<Output = ()>,
    ) -> Result<i64, Error> {
        let status = self.standby.status().await?;
        let interrupted = async {
            interrupted.await;
            Error::Rejected("the cutover was interrupted".to_owned())
        };
        let cutover = match healthy_state(status)?.cutover {
            None => self.begin(interrupted).await?,
            Some(cutover) => tokio::select! {
                resumed = self.resume(cutover) => resumed,
                error = interrupted => Err(error),
            }
            .map_err(unfinished)?,
        };

        self.finish(&cutover, stop_source).await.map_err(unfinished)?;
        Ok(cutover.revision)
    }

    /// Gives up an interrupted cutover, and clears all fences of the source.
    ///
    /// # Errors
    ///
    /// If the standby does not confirm that it is not promoted, or the source does not respond.
    pub async fn abort(&self) -> Result<(), Error> {
        let state = standby_state(self.standby.status().await?)?;
        check_source(&state, self.source.connect().await?.header().await?.cluster_id)?;

        self.execute(Command::CancelCutover(true)).await?;
        unfence(self.source.connector).await.map(drop)
    }

    /// Promotes the standby of a lost source, and returns the last replayed revision. Later writes
    /// are lost, so the revision is raised by [`REVISION_BUMP`].
    ///
    /// # Errors
    ///
    /// [`Error::Diverged`], or [`Error::Rejected`] if something listens at an endpoint of the source,
    /// or the recorder has heard from it within twice the timeout.
    pub async fn force(&self) -> Result<i64, Error> {
        let listening = self.source.listening(self.source.connector.endpoints()).await;
        if !listening.is_empty() {
            return Err(Error::Rejected(format!(
                "the source still listens at {}: stop it for good, or run a cutover",
                listening.join(", ")
            )));
        }

        // The endpoints may be mistyped.
        let silence = 2 * self.timeout;
        let state = healthy_state(self.standby.status().await?)?;
        if let Some(lag) = lag(&state).filter(|lag| *lag < silence) {
            return Err(Error::Rejected(format!(
                "the recorder has heard from the source {lag:?} ago. If that is really down, try \
                 again once it has been silent for {silence:?}"
            )));
        }

        let connection = self.standby.cluster.connect().await?;
        let promoted = connection.execute(Command::ForcePromote(REVISION_BUMP)).await?;
        Ok(promoted.revision.saturating_sub_unsigned(REVISION_BUMP))
    }

    /// Checks and prepares. After a failure, the source serves as before.
    async fn begin(
        &self,
        interrupted: impl Future<Output = Error>,
    ) -> Result<wire::Cutover, Error> {
        tokio::pin!(interrupted);
        let endpoints = tokio::select! {
            checked = self.check() => checked?,
            error = &mut interrupted => return Err(error),
        };

        let fence = Fence::new();
        let frozen = tokio::select! {
            frozen = self.freeze(fence, endpoints) => frozen,
            error = interrupted => Err(error),
        };
        let may_be_prepared = frozen.is_ok();
        let error = match async { self.prepare(frozen?).await }.await {
            Ok(cutover) => return Ok(cutover),
            Err(error) => error,
        };

        // The source comes first. If the standby still takes the cutover for prepared, the source's
        // next revision corrects that.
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

    /// Continues a prepared cutover. The source may have been unfenced since, so it is prepared
    /// again, unless stopping it has already cost its quorum.
    async fn resume(&self, cutover: wire::Cutover) -> Result<wire::Cutover, Error> {
        self.log(&format!("resuming the cutover at revision {}", cutover.revision));
        let endpoints = &cutover.source_endpoints;

        if 2 * self.source.listening(endpoints).await.len() <= endpoints.len() {
            return Ok(cutover);
        }
        self.prepare(self.freeze(Fence::new(), cutover.source_endpoints).await?).await
    }

    /// Fences the source, reads its leases, and waits for the standby to reach its last revision.
    async fn freeze(
        &self,
        fence: Fence,
        source_endpoints: Vec<String>,
    ) -> Result<PrepareCutover, Error> {
        let source = self.source.connect().await?;
        let cluster = source.header().await?.cluster_id;
        check_source(&healthy_state(self.standby.status().await?)?, cluster)?;

        fence.raise(&source).await?;
        let revision = source.header().await?.revision;
        self.log(&format!("fenced the source at revision {revision}"));

        // These include leases without keys, and ids that were used again with another TTL.
        let leases = async { source.lease_ttls(source.lease_ids().await?).await };
        let (leases, ()) = tokio::try_join!(leases, self.standby.wait_for(revision, self.timeout))?;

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

    async fn finish(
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

        let promote = async || {
            let connection = self.standby.cluster.connect().await?;
            // An earlier attempt may have succeeded without a response.
            if connection.standby_status().await?.standby.is_some() {
                connection.execute(Command::Promote(cutover.revision)).await?;
            }
            Ok(())
        };
        self.retry(promote).await
    }

    async fn check_users(&self, source: &Connection) -> Result<(), Error> {
        let read = async || self.standby.cluster.connect().await?.auth_status().await;
        if source.auth_status().await? != self.retry(read).await? {
            let why = "the source's users or roles have changed since the standby was restored";
            return Err(Error::Rejected(why.to_owned()));
        }
        Ok(())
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

/// The error for a cutover that is prepared, and must be finished or aborted.
fn unfinished(error: Error) -> Error {
    Error::Rejected(format!(
        "{error}. The cutover is unfinished, and the source accepts no writes: run this command \
         again. To go back instead, start the source and run `kvctl standby abort`"
    ))
}
