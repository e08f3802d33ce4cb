//! Tests the limit on alarms. Any client may raise them, and every member keeps them in memory.

use balsa_kv_statemachine::limits::MAX_ALARMS;
use balsa_proto::etcdserverpb::AlarmRequest;
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use balsa_testkit::process::{Cluster, NO_ELECTIONS, connect};
use futures_util::{StreamExt as _, stream};

/// An alarm type without any effect.
const UNKNOWN_TYPE: i32 = 7;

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
