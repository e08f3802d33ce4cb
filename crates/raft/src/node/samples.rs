//! Saved commands and snapshots of one release, for the tests of the next one.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::machine::{
    BoxError, Codec, Commands, DataVersion, KnownFields, Postcard, Program, Release, Replicated,
    is_equal, locate, snapshot,
};

/// Recorded commands of one release, each with a snapshot of the resulting state.
///
/// Replaying the samples finds incompatibilities in a new release before it is deployed, including
/// an old command whose effect has changed.
///
/// When you release a version, record samples and commit the file. Include every kind of command,
/// and give fields values other than their defaults. In the next release, check that each of the
/// two versions can replay what the other writes:
///
/// ```no_run
/// # use balsa_raft::testing::Samples;
/// # use balsa_raft::{BoxError, Replicated};
/// # fn run<Old: Replicated + Default, New: Replicated + Default>(
/// #     old_commands: Vec<Old::Command>,
/// #     new_commands: Vec<New::Command>,
/// # ) -> Result<(), BoxError> {
/// // With version 1:
/// Samples::record(Old::default(), old_commands, 1)?.save("version-1.samples")?;
///
/// // Version 2 reads what version 1 wrote, and version 1 reads what version 2 writes for it.
/// Samples::load("version-1.samples")?.replay::<New>()?.replay::<Old>()?;
///
/// // Version 1 also reads every command that version 2 would send before the upgrade is final.
/// Samples::record(New::default(), new_commands, 1)?.replay::<Old>()?;
/// # Ok(())
/// # }
/// ```
///
/// `Old` is a copy of the released state machine. If you do not keep such a copy, save the samples
/// of the new release and replay them in a checkout of the old release.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Samples {
    data: DataVersion,
    first_snapshot: Vec<u8>,
    steps: Vec<Step>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Step {
    command: Vec<u8>,
    snapshot: Vec<u8>,
}

impl Samples {
    /// Applies commands to a state, and records each command and a snapshot of the resulting state.
    ///
    /// They are encoded as in a cluster whose data has the version `data_version`. Commands that
    /// need a later version are left out, since that cluster would reject them.
    ///
    /// # Errors
    ///
    /// If a command or a state does not survive its encoding, or all commands are left out.
    pub fn record<S: Replicated>(
        mut state: S,
        commands: impl IntoIterator<Item = S::Command>,
        data_version: u32,
    ) -> Result<Samples, BoxError> {
        let program = Program::<S>::new()?;
        let mut samples = Samples::begin(&state, data_version)?;
        for (position, command) in commands.into_iter().enumerate() {
            samples
                .push(&program, &mut state, command)
                .map_err(|why| failed::<S>(position, why))?;
        }

        if samples.steps.is_empty() {
            return Err(format!("every command needs a version above {data_version}").into());
        }
        Ok(samples)
    }

    /// Checks that `S` reads each command and each snapshot without loss, and that each command
    /// leads to the state of the next snapshot.
    ///
    /// Returns the samples encoded again by `S`, so that another release can replay what `S`
    /// writes.
    ///
    /// # Errors
    ///
    /// Fails at the first difference. The error includes the position of the command.
    pub fn replay<S: Replicated>(&self) -> Result<Samples, BoxError> {
        let program = Program::<S>::new()?;
        let (mut state, _) = snapshot::read::<S>(&mut &self.first_snapshot[..])
            .map_err(|why| format!("{}, the first snapshot: {why}", describe::<S>()))?;
        Release::of::<S>().check_knows(&self.data)?;

        let mut samples = Samples::begin(&state, self.data.version)?;
        for (position, step) in self.steps.iter().enumerate() {
            samples
                .replay_step(&program, &mut state, step)
                .map_err(|why| failed::<S>(position, why))?;
        }
        Ok(samples)
    }

    /// Writes the samples to a file.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), BoxError> {
        Ok(std::fs::write(path, postcard::to_stdvec(self)?)?)
    }

    /// Reads what [`Samples::save`] has written.
    ///
    /// # Errors
    ///
    /// If the file cannot be read, or does not hold samples.
    pub fn load(path: impl AsRef<Path>) -> Result<Samples, BoxError> {
        let path = path.as_ref();
        let read = || Postcard.decode(&std::fs::read(path)?);
        read().map_err(|why: BoxError| format!("{}: {why}", path.display()).into())
    }

    fn begin<S: Replicated>(state: &S, data_version: u32) -> Result<Samples, BoxError> {
        let data = Release::of::<S>().data_version(data_version);
        Release::of::<S>().check_knows(&data)?;

        let mut first_snapshot = Vec::new();
        snapshot::write(state, &KnownFields::none(data_version), &mut first_snapshot)?;
        Ok(Samples { data, first_snapshot, steps: Vec::new() })
    }

    /// Applies and records a command. Returns false, without applying it, if the command needs a
    /// later version than the data has.
    fn push<S: Replicated>(
        &mut self,
        program: &Program<S>,
        state: &mut S,
        command: S::Command,
    ) -> Result<bool, BoxError> {
        let mut encoded = Commands::default();
        program.encode(&command, self.data.version, &mut encoded)?;
        if encoded.version > self.data.version {
            return Ok(false);
        }

        state.apply(command);
        let mut step = Step { command: encoded.bytes, snapshot: Vec::new() };
        snapshot::write(state, &KnownFields::none(self.data.version), &mut step.snapshot)?;
        self.steps.push(step);
        Ok(true)
    }

    fn replay_step<S: Replicated>(
        &mut self,
        program: &Program<S>,
        state: &mut S,
        step: &Step,
    ) -> Result<(), BoxError> {
        let decoded = program.decode(&step.command);
        let advice = "if it is new, raise `VERSION` and its `command_version`; if its type has \
                      changed, add a `Migration::commands`";
        for command in decoded.map_err(|why| format!("cannot decode it ({why}): {advice}"))? {
            if !self.push(program, state, command)? {
                return Err("its `command_version` or a migration gives it a later version".into());
            }
        }

        let (expected, _) = snapshot::read(&mut &step.snapshot[..])
            .map_err(|why| format!("the snapshot after it: {why}"))?;
        if !is_equal(state, &expected) {
            let place =
                locate(state, &expected).map(|path| format!(" on `{path}`")).unwrap_or_default();
            let why =
                format!("it has another effect{place} in this program: add a new command instead");
            return Err(why.into());
        }
        Ok(())
    }
}

fn failed<S: Replicated>(position: usize, why: BoxError) -> BoxError {
    format!("{}, command {position}: {why}", describe::<S>()).into()
}

fn describe<S: Replicated>() -> String {
    format!("{} (version {})", std::any::type_name::<S>(), S::VERSION)
}
