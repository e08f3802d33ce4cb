//! `elect`: campaigns in an election, or observes its leaders.

use balsa_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use balsa_proto::etcdserverpb::{
    RangeRequest, RangeResponse, ResponseHeader, WatchCreateRequest, WatchResponse,
};
use balsa_proto::mvccpb::KeyValue;
use balsa_proto::mvccpb::event::EventType;
use bytes::Bytes;

use super::process::ShutdownSignals;
use super::queue::{Contender, interrupted};
use super::{bad_arguments, bytes, print_response};
use crate::args::{ElectArgs, GlobalFlags};
use crate::connection::{self, RequestKind, Servers};
use crate::failure::{ExitKind, Failure};
use crate::print::Response;
use crate::request::get_prefix;
use crate::settings::Settings;

/// The lease TTL: another process can lead this many seconds after this one dies.
const TTL: u64 = 60;

/// Leads until a signal arrives, or prints each leader.
///
/// # Errors
/// The arguments are invalid, a request failed, or leadership was lost.
pub(crate) async fn run(globals: &GlobalFlags, args: &ElectArgs) -> Result<(), Failure> {
    let (name, proposal) = match args.words.as_slice() {
        [_] if !args.listen => {
            return Err(bad_arguments("no proposal argument but -l not set"));
        }
        [name] => (name, None),
        [_, _] if args.listen => return Err(bad_arguments("proposal given but -l is set")),
        [name, proposal] => (name, Some(proposal)),
        _ => {
            return Err(bad_arguments(
                "elect takes one election name argument and an optional proposal argument",
            ));
        }
    };

    let settings = Settings::resolve(globals)?;
    settings.output.reject_table()?;

    let mut signals = ShutdownSignals::receive()?;
    let name = bytes(name);
    match proposal {
        Some(proposal) => campaign(&settings, name, bytes(proposal), &mut signals).await,
        None => tokio::select! {
            outcome = observe(&settings, &name) => outcome,
            _ = signals.next() => Ok(()),
        },
    }
}

/// Waits for leadership, and holds it until a signal arrives.
async fn campaign(
    settings: &Settings,
    name: Bytes,
    proposal: Bytes,
    signals: &mut ShutdownSignals,
) -> Result<(), Failure> {
    let mut contender = Contender::enter(settings, name, proposal, TTL).await?;
    let elected = tokio::select! {
        elected = contender.until_first() => elected,
        _ = signals.next() => Err(interrupted()),
    };

    let outcome = match elected {
        Err(failure) => Err(failure),
        Ok(own) => {
            print_response(&Response::Get(own), settings.output)?;
            tokio::select! {
                _ = signals.next() => Ok(()),
                _ = contender.until_lost() => {
                    Err(Failure::new(ExitKind::Error, "elect: session expired"))
                }
            }
        }
    };

    let resigned = contender.leave().await;
    outcome.and(resigned)
}

/// Prints each leader, and each value that it publishes.
async fn observe(settings: &Settings, name: &[u8]) -> Result<(), Failure> {
    let first = RangeRequest {
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        limit: 1,
        ..get_prefix(&[name, b"/"].concat())
    };

    let mut servers = Servers::new(settings, &settings.endpoints)?;

    loop {
        let found = servers.request_with_failover(RequestKind::Read, async |connection| {
            Ok(connection.kv().range(first.clone()).await?.into_inner())
        });
        let found = found.await?;
        let revision = found.header.as_ref().map_or(0, |header| header.revision);
        let Some(leader) = found.kvs.into_iter().next() else {
            // No leader: wait for the election's keys to change, then read them again.
            let request = WatchCreateRequest {
                key: first.key.clone(),
                range_end: first.range_end.clone(),
                start_revision: revision + 1,
                ..Default::default()
            };
            let mut watcher = connection::watch(settings, request)?;
            check(&watcher.next().await?)?;
            continue;
        };

        let key = leader.key.clone();
        print(settings, found.header, leader)?;
        follow(settings, key, revision + 1).await?;
    }
}

/// Prints the values that a leader publishes, until it steps down.
async fn follow(settings: &Settings, key: Bytes, start_revision: i64) -> Result<(), Failure> {
    let request = WatchCreateRequest { key, start_revision, ..Default::default() };
    let mut watcher = connection::watch(settings, request)?;
    loop {
        let response = watcher.next().await?;
        if response.compact_revision > 0 {
            return Ok(());
        }

        check(&response)?;
        for event in response.events {
            match event.kv {
                Some(kv) if event.r#type == EventType::Put as i32 => {
                    print(settings, response.header, kv)?;
                }
                _ => return Ok(()),
            }
        }
    }
}

fn print(
    settings: &Settings,
    header: Option<ResponseHeader>,
    leader: KeyValue,
) -> Result<(), Failure> {
    let response = RangeResponse { header, kvs: vec![leader], ..RangeResponse::default() };
    print_response(&Response::Get(response), settings.output)
}

/// Fails if the server canceled the watch for any reason other than compaction.
fn check(response: &WatchResponse) -> Result<(), Failure> {
    if response.canceled && response.compact_revision == 0 {
        Err(Failure::new(ExitKind::Error, "elect: observer lost")
            .with_hint(&response.cancel_reason))
    } else {
        Ok(())
    }
}
