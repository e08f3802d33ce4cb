//! Tests of `force_new_cluster`: after quorum is lost, one member becomes a single-node cluster.

use balsa_raft_core::{
    Config, Entry, HardState, Incarnation, LogId, Membership, NodeId, RoleName, SnapshotMeta, Term,
    Time,
};
use balsa_raft_driver::request::{CallId, Completion, RequestBody, Response};
use balsa_raft_driver::{Driver, DriverConfig, OpenError};
use balsa_raft_storage::{LogWrite, RawStateMachine};
use balsa_testkit::journal::{Journal, command};

use crate::support::disks::Disks;
use crate::support::{entry, run_until_idle};

const OWN: NodeId = NodeId(1);

/// The disks of one of three members. It has seven entries, and knows that the first five are
/// committed.
fn survivor() -> Disks {
    let initial_members = Membership::from_voters([1, 2, 3].map(NodeId));
    let disks = Disks::new(1, SnapshotMeta::bootstrap(initial_members));
    let mut stores = disks.open();
    let hard_state = HardState { term: Term(2), vote: Some(NodeId(3)) };
    let entries: Vec<Entry> = (1..=7).map(|index| entry(2, index, "x")).collect();
    let written = [LogWrite::HardState(hard_state), LogWrite::Append(entries.clone())];
    stores.log.write(&written).expect("write to store");
    stores.machine.apply(&entries[..5], &|_| true, &mut Vec::new()).expect("apply entries");
    stores.machine.flush().expect("flush state");
    disks
}

fn open(disks: &Disks, force_new_cluster: bool) -> Result<Driver<Journal>, OpenError> {
    let config = DriverConfig::new(Config::new(OWN, Incarnation(1)));
    let config = DriverConfig { force_new_cluster, ..config };
    Driver::open(&config, disks.open(), Time(0)).map(|(driver, _)| driver)
}

#[test]
fn the_member_leads_and_keeps_all_entries_of_its_log() {
    let mut disks = survivor();
    // The node crashes right after the first start, then restarts without the setting.
    for force in [true, false] {
        let mut driver = open(&disks, force).expect("open driver");
        assert_eq!(driver.status().last, LogId::new(3, 8), "one entry was appended");
        if force {
            drop(driver);
            disks.restart();
            continue;
        }
        run_until_idle(&mut driver);
        let status = driver.status();
        assert_eq!(status.role, RoleName::Leader);
        assert_eq!(status.membership.to_string(), "voters=n1 removed=n2,n3");
        assert_eq!(driver.machine().texts().len(), 7);

        let write = RequestBody::Write { format: 1, payload: command("y") };
        driver.submit(CallId(1), Time::NEVER, write).expect("submit request");
        run_until_idle(&mut driver);
        let responses = driver.take_outgoing().responses;
        let [Response { call: CallId(1), result: Ok(Completion::Written { .. }) }] = &responses[..]
        else {
            panic!("the write failed: {responses:?}");
        };
    }
}

#[test]
fn a_second_start_with_the_setting_appends_nothing() {
    let disks = survivor();
    let last = open(&disks, true).expect("open driver").status().last;
    assert_eq!(open(&disks, true).expect("open driver").status().last, last);
}

#[test]
fn a_node_without_a_membership_cannot_become_a_cluster() {
    let disks = Disks::new(1, SnapshotMeta::default());
    let rejected =
        open(&disks, true).map(drop).expect_err("a node that has not joined is rejected");
    assert!(matches!(rejected, OpenError::NotAMember(OWN)), "{rejected}");
    open(&disks, false).expect("open without the setting");
}
