//! `alarm`, `compaction`, `defrag` and `move-leader`: cluster maintenance.

use std::ffi::OsString;

use balsa_go_syntax::{format_duration, parse_int};
use balsa_proto::etcdserverpb::alarm_request::AlarmAction;
use balsa_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, CompactionRequest, DefragmentRequest,
    MoveLeaderRequest, StatusRequest,
};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use prost::Message;
use tokio::time::Instant;

use super::{bad_arguments, endpoint, member, print_help, print_response};
use crate::args::{
    AlarmArgs, AlarmCommand, CompactionArgs, DefragArgs, GlobalFlags, MoveLeaderArgs,
};
use crate::connection::{Connection, RequestKind, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::{LeaderTransfer, Response};
use crate::settings::Settings;
use crate::terminal;

/// Lists the alarms, or clears them all.
///
/// # Errors
/// There are arguments, or the request failed.
pub(crate) async fn run_alarm(globals: &GlobalFlags, args: AlarmArgs) -> Result<(), Failure> {
    let (words, name, kind) = match &args.command {
        None => return print_help(&["alarm"], &[]),
        Some(AlarmCommand::Other(words)) => return print_help(&["alarm"], words),
        Some(AlarmCommand::List { words }) => (words, "list", RequestKind::Read),
        Some(AlarmCommand::Disarm { words }) => (words, "disarm", RequestKind::Write),
    };
    reject_arguments(words, name)?;

    let settings = Settings::resolve(globals)?;
    if kind == RequestKind::Write {
        settings.output.reject_table()?;
    }

    let response =
        run_request(&settings, &settings.endpoints, kind, async |connection| match kind {
            RequestKind::Read => request(&connection, AlarmAction::Get, None).await,
            _ => disarm(&connection).await,
        })
        .await?;
    print_response(&Response::Alarms(response), settings.output)
}

/// Clears all alarms one by one. As in etcd's client, the result has no header.
async fn disarm(connection: &Connection) -> Result<AlarmResponse, Failure> {
    let raised = request(connection, AlarmAction::Get, None).await?.alarms;
    let mut cleared = AlarmResponse::default();
    for alarm in raised {
        let response = request(connection, AlarmAction::Deactivate, Some(alarm)).await?;
        cleared.alarms.extend(response.alarms);
    }
    Ok(cleared)
}

async fn request(
    connection: &Connection,
    action: AlarmAction,
    about: Option<AlarmMember>,
) -> Result<AlarmResponse, Failure> {
    let AlarmMember { member_id, alarm } = about.unwrap_or_default();
    let request = AlarmRequest { action: action.into(), member_id, alarm };
    Ok(connection.maintenance().alarm(request).await?.into_inner())
}

fn reject_arguments(words: &[OsString], name: &str) -> Result<(), Failure> {
    match words {
        [] => Ok(()),
        _ => Err(bad_arguments(&format!("alarm {name} command accepts no arguments"))),
    }
}

/// Compacts the history, and prints the revision.
///
/// # Errors
/// The revision is missing or not a number, or the server rejects it.
pub(crate) async fn run_compaction(
    globals: &GlobalFlags,
    args: &CompactionArgs,
) -> Result<(), Failure> {
    let [word] = args.words.as_slice() else {
        return Err(bad_arguments("compaction command needs 1 argument"));
    };
    let revision = parse_int(&word.to_string_lossy(), 10)
        .map_err(|error| Failure::new(ExitKind::Error, error))?;
    let request = CompactionRequest { revision, physical: args.physical };

    let settings = Settings::resolve(globals)?;
    run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
        Ok(connection.kv().compact(request).await?)
    })
    .await?;
    terminal::print(format!("compacted revision {revision}\n").as_bytes())
}

/// Defragments the endpoints one at a time, so that they are not all busy at once.
///
/// # Errors
/// An endpoint failed or timed out. After a timeout, the server keeps defragmenting.
pub(crate) async fn run_defrag(globals: &GlobalFlags, args: &DefragArgs) -> Result<(), Failure> {
    let settings = Settings::resolve_with_cluster(globals, args.cluster)?;
    let mut failed = false;

    for endpoint in endpoint::endpoints(&settings).await? {
        let start = Instant::now();
        let target = std::slice::from_ref(&endpoint);
        let done = run_request(&settings, target, RequestKind::Maintenance, async |connection| {
            Ok(connection.maintenance().defragment(DefragmentRequest {}).await?)
        })
        .await;

        let took = format_duration(start.elapsed());
        match done {
            Ok(_) => {
                let line = format!("Finished defragmenting etcd member[{endpoint}]. took {took}\n");
                terminal::print(line.as_bytes())?;
            }
            Err(failure) => {
                failed = true;
                let what = format!("Failed to defragment etcd member[{endpoint}]. took {took}.");
                endpoint::print_failure(&what, &failure);
            }
        }
    }

    if failed { Err(Failure::reported()) } else { Ok(()) }
}

/// Transfers leadership to another member.
///
/// # Errors
/// The member is unknown, no endpoint is the leader, or the leader rejects the transfer.
pub(crate) async fn run_move_leader(
    globals: &GlobalFlags,
    args: &MoveLeaderArgs,
) -> Result<(), Failure> {
    let [word] = args.words.as_slice() else {
        return Err(bad_arguments("move-leader command needs 1 argument"));
    };
    let settings = Settings::resolve(globals)?;
    settings.output.require_format_for_change()?;

    let (endpoint, from) = find_leader(&settings).await?;
    let moved = run_request(&settings, endpoint, RequestKind::Write, async |connection| {
        let to = member::resolve(&connection, &word.to_string_lossy()).await?;
        let request = MoveLeaderRequest { target_id: to };
        let response = connection.maintenance().move_leader(request).await?.into_inner();
        Ok(LeaderTransfer { from, to, protobuf: response.encode_to_vec() })
    });
    print_response(&Response::Moved(moved.await?), settings.output)
}

/// Returns the leader's endpoint and ID. All endpoints are asked at once, since some may be down.
async fn find_leader(settings: &Settings) -> Result<(&[String], u64), Failure> {
    let ask = |endpoint| async move {
        let status = run_request(settings, endpoint, RequestKind::Read, async |connection| {
            Ok(connection.maintenance().status(StatusRequest {}).await?.into_inner())
        });
        (endpoint, status.await)
    };
    let mut responses: FuturesUnordered<_> = settings.endpoints.chunks(1).map(ask).collect();

    let mut failure = None;
    while let Some((endpoint, response)) = responses.next().await {
        match response {
            Ok(status) if status.header.is_some_and(|header| header.member_id == status.leader) => {
                return Ok((endpoint, status.leader));
            }
            Ok(_) => {}
            Err(error) => failure = Some(error),
        }
    }
    if let Some(failure) = failure {
        return Err(failure);
    }

    let endpoints = settings.endpoints.join(" ");
    Err(bad_arguments(&format!("no leader endpoint given at [{endpoints}]"))
        .with_hint("only the leader can transfer leadership: list all members in --endpoints"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::print::{Format, Output};

    #[test]
    fn arguments_are_rejected_with_etcdctls_message() {
        assert_eq!(reject_arguments(&[], "list"), Ok(()));
        let failure = reject_arguments(&["x".into()], "disarm").expect_err("unexpected argument");
        assert_eq!(failure.message(), "alarm disarm command accepts no arguments");
    }

    #[test]
    fn alarms_are_printed_like_etcdctl_with_hexadecimal_ids() {
        let raised = [(0x7a, 1), (8, 2), (9, 5)];
        let alarms = raised.map(|(member_id, alarm)| AlarmMember { member_id, alarm }).to_vec();
        let response = Response::Alarms(AlarmResponse { header: None, alarms });
        let render = |format| {
            let output = Output { format, hex: false, value_only: false };
            response.render(output).map(|text| String::from_utf8(text).expect("output is UTF-8"))
        };
        let lines = "memberID:122 alarm:NOSPACE\nmemberID:8 alarm:CORRUPT\nmemberID:9 alarm:5\n";
        assert_eq!(render(Format::Simple).as_deref(), Ok(lines));
        let json = r#"{"alarms":[{"memberID":122,"alarm":1},{"memberID":8,"alarm":2},{"memberID":9,"alarm":5}]}"#;
        assert_eq!(render(Format::Json).as_deref(), Ok(&*format!("{json}\n")));
        let fields = render(Format::Fields).expect("the format supports alarms");
        let head = "\"ClusterID\" : 0\n\"MemberID\" : 0\n\"RaftTerm\" : 0\n";
        let first = "\"MemberID\" : 122\n\"AlarmType\" : NOSPACE\n\n";
        assert!(fields.starts_with(&format!("{head}{first}")), "{fields}");
        assert!(render(Format::Table).is_err());
    }
}
