use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A follower in a healthy cluster, with an election timeout of one second.
struct Member {
    state: DamageState,
    situation: Situation,
    now: Instant,
}

impl Member {
    fn new() -> Member {
        let situation = Situation {
            is_dispensable: true,
            has_room_for_flush: true,
            applied: Index(9),
            last: Index(9),
            ..Situation::default()
        };
        let now = crate::environment::Environment::default().now();
        Member { state: DamageState::new(SECOND), situation, now }
    }

    /// A member whose verification has found these parts damaged.
    fn diagnosed(parts: &[Part]) -> Member {
        let mut member = Member::new();
        parts.iter().for_each(|part| member.find(*part));
        member.verify(parts);
        member
    }

    fn handle(&mut self, event: Event<'_>) {
        self.state.handle(event, self.now);
    }

    fn find(&mut self, part: Part) {
        self.handle(Event::Found(part, "damage", Duration::ZERO));
    }

    fn tick_after(&mut self, seconds: u32) -> Option<Command> {
        self.now += SECOND * seconds;
        self.state.tick(&self.situation, self.now)
    }

    /// Returns how many seconds pass until a verification begins, and its number.
    fn wait_for_verification(&mut self) -> (u32, u64) {
        let begun = (0..10_000).find_map(|seconds| {
            self.tick_after(seconds.min(1));
            Some((seconds, self.state.verification()?))
        });
        begun.expect("a verification begins")
    }

    /// Lets the next verification find these parts, and returns the seconds until it began.
    fn verify(&mut self, damaged: &[Part]) -> u32 {
        let (seconds, pass) = self.wait_for_verification();
        damaged.iter().for_each(|part| self.find(*part));
        self.handle(Event::Verified(pass));
        seconds
    }

    fn is_copying(&self) -> bool {
        matches!(self.state.phase(), Phase::Copying { .. })
    }
}

#[test]
fn a_finding_that_the_verification_does_not_repeat_ends_without_a_repair() {
    for part in [Part::Unknown, Part::Snapshot, Part::State, Part::LogEntries, Part::Identity] {
        let mut member = Member::new();
        member.find(part);
        assert_eq!(member.verify(&[]), 0, "{part:?}");
        assert_eq!(member.tick_after(0), Some(Command::Record(None)));
        member.handle(Event::Recorded);
        assert_eq!(member.state.phase(), Phase::Intact);
    }
}

#[test]
fn a_state_that_is_reported_again_is_copied_although_it_has_passed_a_verification() {
    let mut member = Member::new();
    member.find(Part::State);
    member.verify(&[]);
    member.handle(Event::Recorded);

    member.find(Part::State);
    member.tick_after(0);
    assert!(member.is_copying());
}

#[test]
fn a_failed_verification_and_a_failed_record_are_retried_with_a_backoff() {
    let mut member = Member::new();
    member.find(Part::LogEntries);
    let delays = [(); 8].map(|()| {
        let (seconds, pass) = member.wait_for_verification();
        member.handle(Event::VerificationFailed(pass));
        seconds
    });
    assert_eq!(delays, [0, 1, 2, 4, 8, 16, 30, 30]);

    member.verify(&[]);
    let attempts = [0, 0, 1, 1, 1].map(|seconds| member.tick_after(seconds).is_some());
    assert_eq!(attempts, [true, false, true, false, true]);
}

#[test]
fn a_member_that_waits_verifies_again_until_the_damage_is_gone() {
    let mut member = Member::diagnosed(&[Part::State]);
    member.situation.copy_obstacle = Some(Obstacle::NoIntactLeader);
    assert_eq!(member.tick_after(0), Some(Command::Wait(Obstacle::NoIntactLeader)));
    assert_eq!([(); 3].map(|()| member.verify(&[Part::State])), [1, 2, 4]);

    member.wait_for_verification();
    member.tick_after(60);
    member.find(Part::State);
    assert_eq!(member.verify(&[]), 600, "a slow pass is repeated less often");
    assert_eq!(member.tick_after(0), Some(Command::Record(None)));
}

#[test]
fn only_a_requested_copy_counts_against_the_daily_limit() {
    let mut member = Member::diagnosed(&[Part::LogEntries]);
    member.tick_after(0);
    assert_eq!(member.tick_after(0), Some(Command::RenewSnapshot(Index(9))));
    member.verify(&[]);
    assert_eq!(member.tick_after(0), Some(Command::Record(Some(Repair::Local))));

    let mut member = Member::new();
    member.find(Part::State);
    member.handle(Event::SnapshotInstalled);
    assert_eq!(member.tick_after(0), Some(Command::Record(Some(Repair::Local))));

    let mut member = Member::diagnosed(&[Part::State]);
    member.tick_after(0);
    member.handle(Event::SnapshotInstalled);
    assert_eq!(member.tick_after(0), Some(Command::Record(Some(Repair::Copied))));
}

#[test]
fn a_copy_is_given_up_only_without_progress_and_gets_more_time_on_each_attempt() {
    let mut member = Member::diagnosed(&[Part::State]);
    member.tick_after(0);
    member.tick_after(29);
    member.handle(Event::TransferProgressed);
    member.tick_after(29);
    assert!(member.is_copying());

    member.tick_after(1);
    assert_eq!(member.tick_after(0), Some(Command::Wait(Obstacle::NoSnapshot)));
    member.tick_after(30);
    member.tick_after(59);
    assert!(member.is_copying());
    member.handle(Event::TransferRefused);
    assert_eq!(member.tick_after(0), Some(Command::Wait(Obstacle::NoRoom)));
}

#[test]
fn a_failed_state_is_copied_without_a_verification_and_without_giving_up() {
    let mut member = Member::new();
    member.handle(Event::StateFailed("damage", Duration::ZERO));
    member.tick_after(0);
    member.handle(Event::TransferRefused);
    member.tick_after(1000);
    assert!(member.is_copying());

    member.situation.is_sole_voter = true;
    assert_eq!(member.tick_after(0), Some(Command::Fail));
}

#[test]
fn nothing_is_purged_unless_the_state_is_known_to_be_intact() {
    let mut member = Member::diagnosed(&[Part::LogEntries]);
    member.tick_after(0);
    assert_eq!(member.state.phase(), Phase::Applying(Index(9)));
    member.find(Part::State);
    member.verify(&[Part::State]);
    member.tick_after(0);
    assert!(member.is_copying());

    member.handle(Event::SnapshotInstalled);
    assert_eq!(member.wait_for_verification().0, 0);
}

#[test]
fn a_renewal_that_has_not_helped_is_repeated_with_a_backoff() {
    let mut member = Member::diagnosed(&[Part::Snapshot]);
    let delays = [(); 4].map(|()| {
        member.tick_after(0);
        assert_eq!(member.tick_after(0), Some(Command::RenewSnapshot(Index::ZERO)));
        member.verify(&[Part::Snapshot])
    });
    assert!(delays.is_sorted() && delays[1] > delays[0], "{delays:?}");
}

#[test]
fn a_valid_vote_is_given_up_only_for_a_replacement_that_can_succeed() {
    let mut member = Member::diagnosed(&[Part::Identity]);
    assert_eq!(member.tick_after(1), Some(Command::Wait(Obstacle::Needed)));
    member.situation.replacement_obstacle = Some(Obstacle::Disabled);
    assert_eq!(member.tick_after(100), Some(Command::Wait(Obstacle::Disabled)));
    member.situation.replacement_obstacle = None;
    assert_eq!(member.tick_after(0), Some(Command::Retire));
}

#[test]
fn a_member_without_its_log_stops_only_if_it_is_dispensable_and_resumes_if_the_log_returns() {
    for is_dispensable in [false, true] {
        let mut member = Member::new();
        member.situation.is_dispensable = is_dispensable;
        member.find(Part::LogFiles);
        assert_eq!([0, 5].map(|seconds| member.tick_after(seconds)), [None, None]);
        if is_dispensable {
            assert_eq!(member.tick_after(1), Some(Command::Retire));
        } else {
            assert_eq!(member.tick_after(1), Some(Command::Wait(Obstacle::Needed)));
            member.handle(Event::LogResumed);
            assert_eq!(member.tick_after(0), Some(Command::Record(None)));
        }
    }
}
