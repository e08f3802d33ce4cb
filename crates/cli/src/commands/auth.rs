//! `auth`, `user` and `role`: enables authentication, and manages users, roles and permissions.

use std::ffi::OsString;

use balsa_proto::authpb::{Permission, UserAddOptions, permission};
use balsa_proto::etcdserverpb::{self as wire, auth_client::AuthClient};
use bytes::Bytes;
use prost::Message;
use tonic::Status;

use super::{bad_arguments, bytes, print_help, print_response};
use crate::args::{AuthCommand, GlobalFlags, RoleCommand, UserCommand};
use crate::connection::{Connection, RequestKind, Servers};
use crate::failure::Failure;
use crate::print::{AuthContent, AuthResponse, Output, Response, permitted_keys};
use crate::request::{UNBOUNDED, prefix_end, range_start};
use crate::settings::Settings;
use crate::terminal;

type AuthApi = AuthClient<Connection>;

/// Runs a subcommand of `auth`.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run_auth(
    globals: &GlobalFlags,
    command: Option<AuthCommand>,
) -> Result<(), Failure> {
    match command {
        None => print_help(&["auth"], &[]),
        Some(AuthCommand::Other(words)) => print_help(&["auth"], &words),
        Some(AuthCommand::Enable { words }) => {
            let [] = names(&words, "auth enable command does not accept any arguments")?;
            enable(&mut AuthCalls::new(globals)?).await?;
            terminal::print(b"Authentication Enabled\n")
        }
        Some(AuthCommand::Disable { words }) => {
            let [] = names(&words, "auth disable command does not accept any arguments")?;
            AuthCalls::new(globals)?
                .call(AuthApi::auth_disable, wire::AuthDisableRequest {})
                .await?;
            terminal::print(b"Authentication Disabled\n")
        }
        Some(AuthCommand::Status { words }) => {
            let [] = names(&words, "auth status command does not accept any arguments")?;
            let mut calls = AuthCalls::new(globals)?;
            let response = calls.call(AuthApi::auth_status, wire::AuthStatusRequest {}).await?;
            calls.print(&response, AuthContent::Status(response.enabled, response.auth_revision))
        }
    }
}

/// Enables authentication. As in etcdctl, the role `root` is granted to the user `root` if the user
/// does not have it yet.
async fn enable(calls: &mut AuthCalls) -> Result<(), Failure> {
    match calls.call(AuthApi::auth_enable, wire::AuthEnableRequest {}).await {
        Err(failure) if failure.message() == "etcdserver: root user does not have root role" => {}
        outcome => return outcome.map(drop),
    }

    let root = || "root".to_owned();
    match calls.call(AuthApi::role_add, wire::AuthRoleAddRequest { name: root() }).await {
        Err(failure) if failure.message() != "etcdserver: role name already exists" => {
            return Err(failure);
        }
        _ => {}
    }

    let grant = wire::AuthUserGrantRoleRequest { user: root(), role: root() };
    calls.call(AuthApi::user_grant_role, grant).await?;
    calls.call(AuthApi::auth_enable, wire::AuthEnableRequest {}).await.map(drop)
}

/// Runs a subcommand of `user`.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run_user(
    globals: &GlobalFlags,
    command: Option<UserCommand>,
) -> Result<(), Failure> {
    let needs = |command, what| format!("user {command} requires {what} as its argument");
    match command {
        None => print_help(&["user"], &[]),
        Some(UserCommand::Other(words)) => print_help(&["user"], &words),
        Some(UserCommand::Add { words, interactive, new_user_password, no_password }) => {
            let [word] = names(&words, &needs("add command", "user name"))?;
            let (name, password) = match word.split_once(':') {
                _ if no_password => (word, String::new()),
                _ if !new_user_password.is_empty() => (word, new_user_password),
                Some(("", _)) => return Err(bad_arguments("empty user name is not allowed")),
                Some((name, password)) => (name.to_owned(), password.to_owned()),
                None => (word.clone(), new_password(&word, interactive)?),
            };

            let done = format!("User {name} created");
            let options = Some(UserAddOptions { no_password });
            let request =
                wire::AuthUserAddRequest { name, password, options, ..Default::default() };
            change(globals, AuthApi::user_add, request, done).await
        }
        Some(UserCommand::Delete { words }) => {
            let [name] = names(&words, &needs("delete command", "user name"))?;
            let done = format!("User {name} deleted");
            change(globals, AuthApi::user_delete, wire::AuthUserDeleteRequest { name }, done).await
        }
        Some(UserCommand::Get { words, detail }) => {
            let [name] = names(&words, &needs("get command", "user name"))?;
            AuthCalls::new(globals)?.show_user(name, detail).await
        }
        Some(UserCommand::List { words }) => {
            let [] = names(&words, "user list command requires no arguments")?;
            let mut calls = AuthCalls::new(globals)?;
            let response = calls.call(AuthApi::user_list, wire::AuthUserListRequest {}).await?;
            calls.print(&response, AuthContent::Users(response.users.clone()))
        }
        Some(UserCommand::Passwd { words, interactive }) => {
            let [name] = names(&words, &needs("passwd command", "user name"))?;
            let password = new_password(&name, interactive)?;
            let request =
                wire::AuthUserChangePasswordRequest { name, password, ..Default::default() };
            change(globals, AuthApi::user_change_password, request, "Password updated".into()).await
        }
        Some(UserCommand::GrantRole { words }) => {
            let [user, role] = names(&words, &needs("grant command", "user name and role name"))?;
            let done = format!("Role {role} is granted to user {user}");
            let request = wire::AuthUserGrantRoleRequest { user, role };
            change(globals, AuthApi::user_grant_role, request, done).await
        }
        Some(UserCommand::RevokeRole { words }) => {
            let [name, role] = names(&words, &needs("revoke-role", "user name and role name"))?;
            let done = format!("Role {role} is revoked from user {name}");
            let request = wire::AuthUserRevokeRoleRequest { name, role };
            change(globals, AuthApi::user_revoke_role, request, done).await
        }
    }
}

fn new_password(name: &str, is_interactive: bool) -> Result<String, Failure> {
    let password = if is_interactive {
        terminal::ask_password(&format!("Password of {name}: "))?
    } else {
        terminal::read_password_line()?.split_whitespace().take(1).collect()
    };

    if password.is_empty() {
        return Err(bad_arguments("empty password"));
    }
    let again = format!("Type password of {name} again for confirmation: ");
    if is_interactive && terminal::ask_password(&again)? != password {
        return Err(bad_arguments("given passwords are different"));
    }
    Ok(password)
}

/// Runs a subcommand of `role`.
///
/// # Errors
/// The arguments are invalid, or the request failed.
pub(crate) async fn run_role(
    globals: &GlobalFlags,
    command: Option<RoleCommand>,
) -> Result<(), Failure> {
    let needs = |command, what| format!("role {command} command requires {what} as its argument");
    match command {
        None => print_help(&["role"], &[]),
        Some(RoleCommand::Other(words)) => print_help(&["role"], &words),
        Some(RoleCommand::Add { words }) => {
            let [name] = names(&words, &needs("add", "role name"))?;
            let done = format!("Role {name} created");
            change(globals, AuthApi::role_add, wire::AuthRoleAddRequest { name }, done).await
        }
        Some(RoleCommand::Delete { words }) => {
            let [role] = names(&words, &needs("delete", "role name"))?;
            let done = format!("Role {role} deleted");
            change(globals, AuthApi::role_delete, wire::AuthRoleDeleteRequest { role }, done).await
        }
        Some(RoleCommand::Get { words }) => {
            let [role] = names(&words, &needs("get", "role name"))?;
            AuthCalls::new(globals)?.show_role(role).await
        }
        Some(RoleCommand::List { words }) => {
            let [] = names(&words, "role list command requires no arguments")?;
            let mut calls = AuthCalls::new(globals)?;
            let response = calls.call(AuthApi::role_list, wire::AuthRoleListRequest {}).await?;
            calls.print(&response, AuthContent::Roles(response.roles.clone()))
        }
        Some(RoleCommand::GrantPermission { words, prefix, from_key }) => {
            let [name, kind, key, rest @ ..] = &words[..] else {
                let what = "role name, permission type, and key [endkey]";
                return Err(bad_arguments(&needs("grant", what)));
            };

            let name = text(name);
            let kind = text(kind);
            let Some(kind) = permission::Type::from_str_name(&kind.to_uppercase()) else {
                let failure = bad_arguments(&format!("invalid permission type: {kind}"));
                return Err(failure.with_hint("it must be read, write or readwrite"));
            };

            let perm =
                Some(Permission { perm_type: kind.into(), ..keys(key, rest, prefix, from_key)? });
            let done = format!("Role {name} updated");
            let request = wire::AuthRoleGrantPermissionRequest { name, perm };
            change(globals, AuthApi::role_grant_permission, request, done).await
        }
        Some(RoleCommand::RevokePermission { words, prefix, from_key }) => {
            let [role, first, rest @ ..] = &words[..] else {
                return Err(bad_arguments(&needs(
                    "revoke-permission",
                    "role name and key [endkey]",
                )));
            };

            let Permission { key, range_end, .. } = keys(first, rest, prefix, from_key)?;
            let role = text(role);
            let shown = permitted_keys(&bytes(first), &range_end);
            let kind = if range_end.is_empty() { "key" } else { "range" };
            let done = format!("Permission of {kind} {shown} is revoked from role {role}");
            let request = wire::AuthRoleRevokePermissionRequest { role, key, range_end };
            change(globals, AuthApi::role_revoke_permission, request, done).await
        }
    }
}

/// A permission for the keys that the arguments and flags select.
fn keys(
    key: &OsString,
    rest: &[OsString],
    prefix: bool,
    from_key: bool,
) -> Result<Permission, Failure> {
    let key = bytes(key);
    let range_end = match (rest.first(), prefix, from_key) {
        (None, false, false) => Ok(Bytes::new()),
        (Some(end), false, false) => Ok(bytes(end)),
        (None, true, false) => Ok(prefix_end(&key)),
        (None, false, true) => Ok(UNBOUNDED),
        (None, true, true) => Err("--from-key and --prefix flags are mutually exclusive"),
        (Some(_), true, _) => Err("unexpected endkey argument with --prefix flag"),
        (Some(_), false, true) => Err("unexpected endkey argument with --from-key flag"),
    };

    Ok(Permission {
        perm_type: 0,
        key: range_start(&key),
        range_end: range_end.map_err(bad_arguments)?,
    })
}

/// Returns the arguments as strings. Fails with `message` unless there are exactly `N`.
fn names<const N: usize>(words: &[OsString], message: &str) -> Result<[String; N], Failure> {
    words.iter().map(text).collect::<Vec<_>>().try_into().map_err(|_| bad_arguments(message))
}

fn text(word: &OsString) -> String {
    word.to_string_lossy().into_owned()
}

/// Makes a change, and prints the response. `done` is the message for the `simple` format.
async fn change<Q: Clone, R: Message>(
    globals: &GlobalFlags,
    method: impl AsyncFn(&mut AuthApi, Q) -> Result<tonic::Response<R>, Status>,
    request: Q,
    done: String,
) -> Result<(), Failure> {
    let mut calls = AuthCalls { kind: RequestKind::Write, ..AuthCalls::new(globals)? };
    calls.output.reject_table()?;
    let response = calls.call(method, request).await?;
    calls.print(&response, AuthContent::Done(done))
}

/// The connection and the output of one command.
struct AuthCalls {
    servers: Servers,
    output: Output,
    kind: RequestKind,
}

impl AuthCalls {
    fn new(globals: &GlobalFlags) -> Result<AuthCalls, Failure> {
        let settings = Settings::resolve(globals)?;
        let servers = Servers::new(&settings, &settings.endpoints)?;
        Ok(AuthCalls { servers, output: settings.output, kind: RequestKind::Idempotent })
    }

    async fn call<Q: Clone, R>(
        &mut self,
        method: impl AsyncFn(&mut AuthApi, Q) -> Result<tonic::Response<R>, Status>,
        request: Q,
    ) -> Result<R, Failure> {
        let called = self.servers.request(self.kind, async |connection| {
            Ok(method(&mut AuthApi::new(connection), request.clone()).await?.into_inner())
        });
        called.await
    }

    async fn show_user(&mut self, name: String, with_permissions: bool) -> Result<(), Failure> {
        let response =
            self.call(AuthApi::user_get, wire::AuthUserGetRequest { name: name.clone() }).await?;
        if !with_permissions {
            return self.print(&response, AuthContent::User(name, response.roles.clone()));
        }
        terminal::print(format!("User: {name}\n").as_bytes())?;
        for role in response.roles {
            terminal::print(b"\n")?;
            self.show_role(role).await?;
        }
        Ok(())
    }

    async fn show_role(&mut self, role: String) -> Result<(), Failure> {
        let response =
            self.call(AuthApi::role_get, wire::AuthRoleGetRequest { role: role.clone() }).await?;
        self.print(&response, AuthContent::Role(role, response.perm.clone()))
    }

    fn print(&self, response: &impl Message, content: AuthContent) -> Result<(), Failure> {
        let protobuf = response.encode_to_vec();
        // Extract the header. Every response has it as its first field, so any response can be
        // decoded as this type, which has no other fields.
        let first = wire::AuthEnableResponse::decode(&protobuf[..]).unwrap_or_default();
        let response = AuthResponse { header: first.header, content, protobuf };
        print_response(&Response::Auth(response), self.output)
    }
}
