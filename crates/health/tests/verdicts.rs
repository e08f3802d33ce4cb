//! Each case in `verdicts.json` has a cluster's status, and the verdict on it.

use balsa_proto::balsa::monitor::v1::MembersResponse;
use prost_reflect::{DescriptorPool, DynamicMessage};
use serde_json::{Value, json};

#[test]
fn each_status_gets_its_verdict_and_a_remedy_that_exists() {
    let pool = DescriptorPool::decode(balsa_proto::FILE_DESCRIPTOR_SET).unwrap();
    let descriptor = pool.get_message_by_name("balsa.monitor.v1.MembersResponse").unwrap();

    for case in serde_json::from_str::<Vec<Value>>(include_str!("verdicts.json")).unwrap() {
        let cluster = DynamicMessage::deserialize(descriptor.clone(), &case["cluster"]);
        let cluster: MembersResponse = cluster.unwrap().transcode_to().unwrap();
        let verdict = balsa_health::diagnose(&cluster, None);

        let states: Vec<_> = verdict.problems.iter().map(|problem| &problem.state).collect();
        assert_eq!(verdict.state, case["verdict"], "{case}");
        assert_eq!(verdict.can_serve, case["can_serve"], "{case}");
        assert_eq!(json!(states), case["problems"], "{case}");
        verdict.problems.iter().for_each(|problem| assert_exists(&problem.remedy));
    }
}

fn assert_exists(remedy: &str) {
    let (page, anchor) = remedy.split_once('#').unwrap_or((remedy, ""));
    let text = std::fs::read_to_string(format!("../../docs/{page}")).expect(remedy);
    let heading = format!("# {}\n", anchor.replace('-', " "));
    assert!(anchor.is_empty() || text.to_lowercase().contains(&heading), "{remedy}");
}
