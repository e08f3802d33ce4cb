//! Tests of the default quota, and of the limit on alarms.

use balsa_kv_statemachine::limits::MAX_ALARMS;
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_proto::etcdserverpb::{AlarmRequest, PutRequest};
use balsa_testkit::process::{Cluster, NO_ELECTIONS, STEP_TIMEOUT, connect};
use futures_util::{StreamExt as _, stream};

/// An alarm type without any effect.
const UNKNOWN_TYPE: i32 = 7;

/// The history of one key would otherwise grow until the process is killed.
#[tokio::test(flavor = "multi_thread")]
async fn a_state_in_memory_has_a_quota_unless_it_is_turned_off() {
    let full = Some("etcdserver: mvcc: database space exceeded");
    for (flag, expected) in [("", full), ("--quota-backend-bytes=-1", None)] {
        let mut cluster = Cluster::unstarted(1, &[NO_ELECTIONS], &[]);
        cluster.add_flags(0, &format!("--state-in-memory --memory-limit=128MiB {flag}"));
        cluster.start_all().await;

        let value = vec![0; 1 << 20].into();
        let put = PutRequest { key: "key".into(), value, ..PutRequest::default() };
        let mut last_error = None;
        for _ in 0..20 {
            last_error = cluster.connection(0).put(put.clone(), STEP_TIMEOUT).await.err();
        }
        assert_eq!(last_error.as_ref().map(|status| status.message()), expected, "{flag}");
    }
}

/// Any client may raise alarms, and every member keeps them in memory.
#[tokio::test(flavor = "multi_thread")]
async fn the_number_of_alarms_is_limited() {
    let cluster = Cluster::start(1, &[NO_ELECTIONS]).await;
    let channel = connect(&cluster.endpoints()[0]).await;
    let raise = async |member: usize| {
        let action = AlarmAction::Activate.into();
        let request = AlarmRequest { action, member_id: member as u64, alarm: UNKNOWN_TYPE };
        MaintenanceClient::new(channel.clone()).alarm(request).await
    };

    let mut responses = stream::iter(0..MAX_ALARMS).map(&raise).buffer_unordered(100);
    while let Some(response) = responses.next().await {
        response.expect("raise an alarm within the limit");
    }

    let rejected = raise(MAX_ALARMS).await.expect_err("alarm over the limit");
    assert_eq!(rejected.message(), "etcdserver: too many requests");
    raise(1).await.expect("repeat an active alarm");
}
