//! `member list|add|remove|update|promote`: lists and changes the members.

use std::ffi::OsString;

use balsa_go_syntax::{parse_uint, quote};
use balsa_proto::etcdserverpb::cluster_client::ClusterClient;
use balsa_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use balsa_sockets::endpoint::EndpointParts;
use prost::Message;
use tonic::{Code, Status};

use super::{bad_arguments, is_serializable, print_help, print_response, scale_down};
use crate::args::{GlobalFlags, MemberArgs, MemberCommand};
use crate::connection::{Connection, RequestKind, run_request};
use crate::failure::{ExitKind, Failure};
use crate::print::{MemberAction, MemberChange, Response};
use crate::settings::Settings;

/// Lists the members, or changes them.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run(globals: &GlobalFlags, args: MemberArgs) -> Result<(), Failure> {
    let change = match args.command {
        None => return print_help(&["member"], &[]),
        Some(MemberCommand::Other(words)) => return print_help(&["member"], &words),
        Some(MemberCommand::List { consistency, .. }) => {
            return run_list(globals, &consistency).await;
        }
        Some(MemberCommand::ScaleDown(args)) => return scale_down::run(globals, &args).await,
        Some(MemberCommand::Add { words, peer_urls, learner }) => {
            Change::add(&words, peer_urls, learner)?
        }
        Some(MemberCommand::Remove { words }) => Change::Remove(only_member(&words)?),
        Some(MemberCommand::Update { words, peer_urls }) => {
            let member = only_member(&words)?;
            Change::Update { member, peer_urls: require_urls(peer_urls)? }
        }
        Some(MemberCommand::Promote { words }) => Change::Promote(only_member(&words)?),
    };

    let settings = Settings::resolve(globals)?;
    // Fail before making a change whose response cannot be printed.
    settings.output.require_format_for_change()?;

    let changed =
        run_request(&settings, &settings.endpoints, RequestKind::Write, async |connection| {
            change.clone().send(connection).await
        })
        .await?;
    print_response(&Response::Changed(changed), settings.output)
}

async fn run_list(globals: &GlobalFlags, consistency: &str) -> Result<(), Failure> {
    let linearizable = !is_serializable(consistency)?;
    let settings = Settings::resolve(globals)?;
    let members =
        run_request(&settings, &settings.endpoints, RequestKind::Read, async |connection| {
            list(connection, linearizable).await
        })
        .await?;
    print_response(&Response::Members(members), settings.output)
}

/// Lists the members.
///
/// # Errors
/// The request failed.
pub(crate) async fn list(
    connection: Connection,
    linearizable: bool,
) -> Result<MemberListResponse, Failure> {
    let mut client = ClusterClient::new(connection);
    Ok(client.member_list(MemberListRequest { linearizable }).await?.into_inner())
}

/// Like [`list`], but includes the read replicas.
pub(crate) async fn list_all(
    connection: Connection,
    linearizable: bool,
) -> Result<MemberListResponse, Failure> {
    let mut client = ClusterClient::new(connection);
    Ok(client.member_list(balsa_proto::all_members_request(linearizable)).await?.into_inner())
}

/// Returns the ID of a member. `word` is the member's name, or its ID in hexadecimal.
///
/// # Errors
/// No member has the name, several members have it, or the members cannot be listed to look it up.
pub(super) async fn resolve(connection: &Connection, word: &str) -> Result<u64, Failure> {
    // A serializable read is enough. An outdated list does no harm, since IDs are never reused.
    match list_all(connection.clone(), false).await {
        Ok(response) => select(word, &response.members),
        // As in etcdctl, an ID works without the list.
        Err(failure) => parse_uint(word, 16).map_err(|_| failure),
    }
}

/// Finds the member that `word` names.
///
/// A word such as `db1` could be a name or a hexadecimal ID. If a member has that ID, the word is
/// taken as an ID, as in etcdctl. Otherwise it is taken as a name. If no member has that name
/// either, the word is returned as an ID, so that the server reports the error.
fn select(word: &str, members: &[Member]) -> Result<u64, Failure> {
    let is_named = |member: &&Member| !word.is_empty() && member.name == word;
    let named: Vec<_> = members.iter().filter(is_named).collect();
    let problem = match (parse_uint(word, 16), named.as_slice()) {
        (Ok(id), _) if named.is_empty() || members.iter().any(|member| member.id == id) => {
            return Ok(id);
        }
        (_, [member]) => return Ok(member.id),
        (_, []) => "no member has the name or ID",
        (_, _) => "several members have the name",
    };

    let label = |member: &Member| match member.name.as_str() {
        "" => format!("{:x} (it has no name until it has started)", member.id),
        name => format!("{name} ({:x})", member.id),
    };
    let mut labels: Vec<_> = members.iter().map(label).collect();
    labels.sort();
    Err(bad_arguments(&format!("{problem} {}", quote(word.as_bytes())))
        .with_hint(format!("the members are {}", labels.join(", "))))
}

/// A membership change. An existing member is given by its name or its ID.
#[derive(Clone)]
enum Change {
    Add { name: String, peer_urls: String, learner: bool },
    Remove(String),
    Update { member: String, peer_urls: String },
    Promote(String),
}

impl Change {
    fn add(words: &[OsString], peer_urls: String, learner: bool) -> Result<Change, Failure> {
        let name = match words {
            [] => return Err(bad_arguments("member name not provided")),
            [name] => name.to_string_lossy().into_owned(),
            words => return Err(bad_arguments(&too_many(words))),
        };
        Ok(Change::Add { name, peer_urls: require_urls(peer_urls)?, learner })
    }

    /// Sends the request.
    async fn send(self, connection: Connection) -> Result<MemberChange, Failure> {
        let mut client = ClusterClient::new(connection.clone());
        match self {
            Change::Add { name, peer_urls, learner } => {
                // The generated name of the field `peerURLs`.
                let peer_ur_ls = parse_urls(&peer_urls)?;
                let request = MemberAddRequest { peer_ur_ls, is_learner: learner };
                let response = client.member_add(request).await.map_err(failed)?.into_inner();
                let protobuf = response.encode_to_vec();
                let MemberAddResponse { header, member, members } = response;
                let id = member.as_ref().map_or(0, |member| member.id);
                let action = MemberAction::Added { name, peer_urls };
                Ok(MemberChange { id, action, header, member, members, protobuf })
            }
            Change::Remove(member) => {
                let id = resolve(&connection, &member).await?;
                let request = MemberRemoveRequest { id };
                let response = client.member_remove(request).await.map_err(failed)?.into_inner();
                let protobuf = response.encode_to_vec();
                let MemberRemoveResponse { header, members } = response;
                let action = MemberAction::Removed;
                Ok(MemberChange { id, action, header, member: None, members, protobuf })
            }
            Change::Update { member, peer_urls } => {
                let id = resolve(&connection, &member).await?;
                let request = MemberUpdateRequest { id, peer_ur_ls: parse_urls(&peer_urls)? };
                let response = client.member_update(request).await.map_err(failed)?.into_inner();
                let protobuf = response.encode_to_vec();
                let MemberUpdateResponse { header, members } = response;
                let action = MemberAction::Updated;
                Ok(MemberChange { id, action, header, member: None, members, protobuf })
            }
            Change::Promote(member) => {
                let id = resolve(&connection, &member).await?;
                let request = MemberPromoteRequest { id };
                let response = client.member_promote(request).await.map_err(failed)?.into_inner();
                let protobuf = response.encode_to_vec();
                let MemberPromoteResponse { header, members } = response;
                let action = MemberAction::Promoted;
                Ok(MemberChange { id, action, header, member: None, members, protobuf })
            }
        }
    }
}

fn only_member(words: &[OsString]) -> Result<String, Failure> {
    let [word] = words else { return Err(bad_arguments("member ID is not provided")) };
    Ok(word.to_string_lossy().into_owned())
}

fn require_urls(peer_urls: String) -> Result<String, Failure> {
    if peer_urls.is_empty() {
        Err(bad_arguments("member peer urls not provided"))
    } else {
        Ok(peer_urls)
    }
}

fn too_many(words: &[OsString]) -> String {
    let mut message = "too many arguments".to_owned();
    for word in words.iter().map(|word| word.to_string_lossy()) {
        if word.to_lowercase().starts_with("http") {
            message += &format!(", did you mean --peer-urls={word}");
        }
    }
    message
}

fn parse_urls(urls: &str) -> Result<Vec<String>, Failure> {
    let urls = urls.split(',');
    urls.map(|url| check_url(url).map(|()| url.to_owned())).collect()
}

/// Validates a member's URL as etcd's client does. The server checks the rest.
fn check_url(url: &str) -> Result<(), Failure> {
    let url = url.trim();
    let wrong = |why: &str| Err(Failure::new(ExitKind::Error, format!("{why}: {url}")));
    match EndpointParts::split_url(url) {
        Ok(parts) if parts.path.starts_with('/') => wrong("URL must not contain a path"),
        Ok(_) => Ok(()),
        Err(why) => wrong(why),
    }
}

/// Converts a server's error into a `Failure`. For well-known errors, adds a hint that tells the
/// user what to do.
pub(super) fn failed(status: Status) -> Failure {
    let hint = hint(status.code(), status.message());
    let failure = Failure::from(status);
    match hint {
        Some(hint) => failure.with_hint(hint),
        None => failure,
    }
}

fn hint(code: Code, message: &str) -> Option<&'static str> {
    let message = message.strip_prefix("etcdserver: ").unwrap_or(message);
    Some(match message {
        "unhealthy cluster" => {
            "too few members are connected to the leader: start or remove the unreachable ones"
        }
        "re-configuration failed due to not enough started members" => {
            "an added member has not started yet: start or remove it first"
        }
        "the only member with a vote cannot be removed" => {
            "add another voter or promote a learner first; to shut down the cluster, stop the node"
        }
        "can only promote a learner member which is in sync with leader" => {
            "the learner has not caught up yet: try again later"
        }
        "too many learner members in cluster" => {
            "promote or remove the existing learner, or raise --max-learners on the nodes"
        }
        _ if message == "request timed out" || code == Code::Unavailable => {
            "the change may have been made, or may still be made later: repeat the same command, \
             which cannot take effect twice"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(words: &[&str]) -> Vec<OsString> {
        words.iter().map(Into::into).collect()
    }

    #[test]
    fn arguments_are_rejected_with_etcdctls_message() {
        for (given, urls, why) in [
            (&[][..], "http://a:1", "member name not provided"),
            (&["n"], "", "member peer urls not provided"),
            (&["n", "http://a:1"], "", "too many arguments, did you mean --peer-urls=http://a:1"),
        ] {
            let failure = Change::add(&words(given), urls.to_owned(), false).err().expect(why);
            assert_eq!(failure.message(), why);
        }
    }

    #[test]
    fn a_member_is_found_by_its_id_or_else_by_its_name() {
        let members = [(0xa, "n1"), (2, "a"), (3, "db"), (4, "twin"), (5, "twin"), (6, "")]
            .map(|(id, name)| Member { id, name: name.to_owned(), ..Member::default() });
        for (word, id) in [("n1", 0xa), ("a", 0xa), ("db", 3), ("5", 5), ("ff", 0xff)] {
            assert_eq!(select(word, &members), Ok(id), "{word}");
        }
        for (word, message) in [
            ("twin", "several members have the name \"twin\""),
            ("n9", "no member has the name or ID \"n9\""),
            ("", "no member has the name or ID \"\""),
        ] {
            let failure = select(word, &members).expect_err(word);
            assert_eq!((failure.message(), failure.exit), (message, ExitKind::BadArguments));
        }
    }

    #[test]
    fn urls_are_validated_as_in_etcds_client() {
        for url in ["http://a:1", " https://a:1 ", "unix://a", "http://[::1]:1"] {
            assert_eq!(check_url(url), Ok(()), "{url}");
        }
        for (url, why) in [
            ("a:1", "URL scheme must be http, https, unix, or unixs: a:1"),
            ("http://a", "URL address does not have the form \"host:port\": http://a"),
            ("http://a:1/", "URL must not contain a path: http://a:1/"),
        ] {
            let failure = check_url(url).expect_err(why);
            assert_eq!((failure.message(), failure.exit), (why, ExitKind::Error));
        }
    }

    #[test]
    fn an_indeterminate_change_has_a_hint() {
        let unsure = failed(Status::unavailable("etcdserver: request timed out"));
        assert_eq!(unsure.message(), "etcdserver: request timed out");
        assert!(unsure.hint.is_some_and(|hint| hint.contains("may have been made")));
        assert_eq!(failed(Status::not_found("etcdserver: member not found")).hint, None);
    }
}
