//! `auth`, `user` and `role`.

use std::rc::Rc;

use bytes::Bytes;
use forebay_proto::{
    Error as Known,
    authpb::{Permission, UserAddOptions, permission::Type},
    etcdserverpb::{
        AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGetRequest,
        AuthRoleGetResponse, AuthRoleGrantPermissionRequest, AuthRoleListRequest, AuthRoleRevokePermissionRequest,
        AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
        AuthUserGetRequest, AuthUserGrantRoleRequest, AuthUserListRequest, AuthUserRevokeRoleRequest,
        auth_client::AuthClient,
    },
    prefix_end,
};
use prost::Message;
use tonic::{Request, Response, Status, transport::Channel};

use crate::{
    call::{Call, without_timeout},
    client::{Client, RetryPolicy, stubs},
    outcome::{CommandResult, Failure},
    password,
    print::{ChangeResponse, HeaderOnly, Permissions, Roles},
    screen,
};

/// Returns the command's arguments. Fails with the text `otherwise` unless there are exactly `N`.
fn words<const N: usize>(call: &Call, otherwise: &str) -> Result<[String; N], Failure> {
    call.given.texts().try_into().map_err(|_| Failure::arguments(otherwise))
}

/// Sends a read-only auth request, and waits for the response without a time limit.
async fn read<Q, A, S>(client: &Client, ask: Q, send: S) -> Result<A, Failure>
where
    Q: Message + Clone,
    S: AsyncFn(AuthClient<Channel>, Request<Q>) -> Result<Response<A>, Status>,
{
    let send = async |channel, ask| send(stubs::auth(channel), ask).await;
    without_timeout(client.call(RetryPolicy::Safe, None, ask, send)).await
}

/// Sends a change of users or roles, and prints the response with `sentence` as its message. The request is never
/// retried, and has no time limit.
async fn change<Q, A, S>(call: &Call, sentence: String, ask: Q, send: S) -> CommandResult
where
    Q: Message + Clone,
    A: HeaderOnly,
    S: AsyncFn(AuthClient<Channel>, Request<Q>) -> Result<Response<A>, Status>,
{
    let client = call.client().await?;
    let send = async |channel, ask| send(stubs::auth(channel), ask).await;
    let answer = without_timeout(client.call(RetryPolicy::Never, None, ask, send)).await?;
    call.print(&ChangeResponse { sentence, answer })
}

pub async fn enable(call: Rc<Call>) -> CommandResult {
    words::<0>(&call, "auth enable command does not accept any arguments")?;
    let client = call.client().await?;
    let until = call.deadline();
    let enable = async || {
        let send = async |channel, ask| stubs::auth(channel).auth_enable(ask).await;
        client.call(RetryPolicy::Never, until, AuthEnableRequest {}, send).await
    };
    match enable().await {
        // The user root exists, and only its role is missing.
        Err(error) if error.is(Known::RootRoleNotExist) => {
            let root = || "root".to_owned();
            let send = async |channel, ask| stubs::auth(channel).role_add(ask).await;
            client.call(RetryPolicy::Never, until, AuthRoleAddRequest { name: root() }, send).await?;
            let send = async |channel, ask| stubs::auth(channel).user_grant_role(ask).await;
            let ask = AuthUserGrantRoleRequest { user: root(), role: root() };
            client.call(RetryPolicy::Never, until, ask, send).await?;
            enable().await?;
        }
        enabled => drop(enabled?),
    }
    Ok(screen::print_line("Authentication Enabled")?)
}

pub async fn disable(call: Rc<Call>) -> CommandResult {
    words::<0>(&call, "auth disable command does not accept any arguments")?;
    let client = call.client().await?;
    let send = async |channel, ask| stubs::auth(channel).auth_disable(ask).await;
    client.call(RetryPolicy::Never, call.deadline(), AuthDisableRequest {}, send).await?;
    Ok(screen::print_line("Authentication Disabled")?)
}

pub async fn status(call: Rc<Call>) -> CommandResult {
    words::<0>(&call, "auth status command does not accept any arguments")?;
    let client = call.client().await?;
    let send = async |channel, ask| stubs::auth(channel).auth_status(ask).await;
    call.print(&client.call(RetryPolicy::Safe, call.deadline(), AuthStatusRequest {}, send).await?)
}

pub async fn add_user(call: Rc<Call>) -> CommandResult {
    let given = &call.given;
    let [name] = words(&call, "user add command requires user name as its argument")?;
    let no_password = given.is("no-password");
    let from_flag = given.text("new-user-password");
    let (name, password) = match name.split_once(':') {
        _ if no_password => (name, String::new()),
        _ if !from_flag.is_empty() => (name, from_flag),
        Some(("", _)) => return Err(Failure::arguments("empty user name is not allowed")),
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => {
            let password = new_password(&call, &name)?;
            (name, password)
        }
    };
    let sentence = format!("User {name} created");
    let options = Some(UserAddOptions { no_password });
    let ask = AuthUserAddRequest { name, password, options, hashed_password: String::new() };
    change(&call, sentence, ask, async |mut auth, ask| auth.user_add(ask).await).await
}

fn new_password(call: &Call, user: &str) -> Result<String, Failure> {
    if call.given.is("interactive") { password::choose(user) } else { Ok(password::read()) }
}

pub async fn change_password(call: Rc<Call>) -> CommandResult {
    let [name] = words(&call, "user passwd command requires user name as its argument")?;
    let password = new_password(&call, &name)?;
    let ask = AuthUserChangePasswordRequest { name, password, hashed_password: String::new() };
    let sentence = "Password updated".to_owned();
    change(&call, sentence, ask, async |mut auth, ask| auth.user_change_password(ask).await).await
}

pub async fn delete_user(call: Rc<Call>) -> CommandResult {
    let [name] = words(&call, "user delete command requires user name as its argument")?;
    let sentence = format!("User {name} deleted");
    change(&call, sentence, AuthUserDeleteRequest { name }, async |mut auth, ask| auth.user_delete(ask).await).await
}

pub async fn get_user(call: Rc<Call>) -> CommandResult {
    let [user] = words(&call, "user get command requires user name as its argument")?;
    let client = call.client().await?;
    let ask = AuthUserGetRequest { name: user.clone() };
    let answer = read(&client, ask, async |mut auth, ask| auth.user_get(ask).await).await?;
    if !call.given.is("detail") {
        return call.print(&Roles { user, answer });
    }
    screen::print_line(&format!("User: {user}"))?;
    for role in answer.roles {
        let answer = permissions(&client, &role).await?;
        screen::print_line("")?;
        call.print(&Permissions { role, answer })?;
    }
    Ok(())
}

async fn permissions(client: &Client, role: &str) -> Result<AuthRoleGetResponse, Failure> {
    let ask = AuthRoleGetRequest { role: role.to_owned() };
    read(client, ask, async |mut auth, ask| auth.role_get(ask).await).await
}

pub async fn users(call: Rc<Call>) -> CommandResult {
    words::<0>(&call, "user list command requires no arguments")?;
    let client = call.client().await?;
    call.print(&read(&client, AuthUserListRequest {}, async |mut auth, ask| auth.user_list(ask).await).await?)
}

pub async fn grant_role(call: Rc<Call>) -> CommandResult {
    let [user, role] = words(&call, "user grant command requires user name and role name as its argument")?;
    let sentence = format!("Role {role} is granted to user {user}");
    let ask = AuthUserGrantRoleRequest { user, role };
    change(&call, sentence, ask, async |mut auth, ask| auth.user_grant_role(ask).await).await
}

pub async fn revoke_role(call: Rc<Call>) -> CommandResult {
    let [name, role] = words(&call, "user revoke-role requires user name and role name as its argument")?;
    let sentence = format!("Role {role} is revoked from user {name}");
    let ask = AuthUserRevokeRoleRequest { name, role };
    change(&call, sentence, ask, async |mut auth, ask| auth.user_revoke_role(ask).await).await
}

pub async fn add_role(call: Rc<Call>) -> CommandResult {
    let [name] = words(&call, "role add command requires role name as its argument")?;
    let sentence = format!("Role {name} created");
    change(&call, sentence, AuthRoleAddRequest { name }, async |mut auth, ask| auth.role_add(ask).await).await
}

pub async fn delete_role(call: Rc<Call>) -> CommandResult {
    let [role] = words(&call, "role delete command requires role name as its argument")?;
    let sentence = format!("Role {role} deleted");
    change(&call, sentence, AuthRoleDeleteRequest { role }, async |mut auth, ask| auth.role_delete(ask).await).await
}

pub async fn get_role(call: Rc<Call>) -> CommandResult {
    let [role] = words(&call, "role get command requires role name as its argument")?;
    let client = call.client().await?;
    let answer = permissions(&client, &role).await?;
    call.print(&Permissions { role, answer })
}

pub async fn roles(call: Rc<Call>) -> CommandResult {
    words::<0>(&call, "role list command requires no arguments")?;
    let client = call.client().await?;
    call.print(&read(&client, AuthRoleListRequest {}, async |mut auth, ask| auth.role_list(ask).await).await?)
}

pub async fn grant(call: Rc<Call>) -> CommandResult {
    let [role, kind, keys @ ..] = &call.given.words[..] else { return Err(needs_a_permission()) };
    let [role, kind] = [role, kind].map(|word| String::from_utf8_lossy(word).into_owned());
    if keys.is_empty() {
        return Err(needs_a_permission());
    }
    let perm_type = match kind.to_uppercase().as_str() {
        "READ" => Type::Read,
        "WRITE" => Type::Write,
        "READWRITE" => Type::Readwrite,
        _ => {
            let text = format!("invalid permission type: {kind}");
            return Err(Failure::arguments(text).hint("There are read, write and readwrite."));
        }
    };
    let (key, range_end) = range(&call, keys)?;
    let sentence = format!("Role {role} updated");
    let perm = Some(Permission { perm_type: perm_type.into(), key, range_end });
    let ask = AuthRoleGrantPermissionRequest { name: role, perm };
    change(&call, sentence, ask, async |mut auth, ask| auth.role_grant_permission(ask).await).await
}

fn needs_a_permission() -> Failure {
    Failure::arguments("role grant command requires role name, permission type, and key [endkey] as its argument")
}

pub async fn revoke(call: Rc<Call>) -> CommandResult {
    let (role, keys) = match &call.given.words[..] {
        [role, keys @ ..] if !keys.is_empty() => (String::from_utf8_lossy(role).into_owned(), keys),
        _ => {
            let text = "role revoke-permission command requires role name and key [endkey] as its argument";
            return Err(Failure::arguments(text));
        }
    };
    let (key, range_end) = range(&call, keys)?;
    let shown = String::from_utf8_lossy(&keys[0]).into_owned();
    let sentence = match &range_end[..] {
        b"" => format!("Permission of key {shown} is revoked from role {role}"),
        b"\0" => format!("Permission of range [{shown}, <open ended> is revoked from role {role}"),
        end => {
            let end = String::from_utf8_lossy(end);
            format!("Permission of range [{shown}, {end}) is revoked from role {role}")
        }
    };
    let ask = AuthRoleRevokePermissionRequest { role, key, range_end };
    change(&call, sentence, ask, async |mut auth, ask| auth.role_revoke_permission(ask).await).await
}

/// Returns the key and range end of a permission, from the arguments and flags.
fn range(call: &Call, words: &[Bytes]) -> Result<(Bytes, Bytes), Failure> {
    let zero = Bytes::from_static(b"\0");
    let (is_prefix, is_from) = (call.given.is("prefix"), call.given.is("from-key"));
    let wrong = |text: &str| Err(Failure::arguments(text));
    match words {
        [key, ..] if is_prefix && is_from && (key.is_empty() || words.len() == 1) => {
            wrong("--from-key and --prefix flags are mutually exclusive")
        }
        // With `--prefix` or `--from-key`, an empty key means all keys.
        [key, ..] if key.is_empty() => Ok((zero.clone(), if is_prefix || is_from { zero } else { Bytes::new() })),
        [key] if is_prefix => Ok((key.clone(), prefix_end(key))),
        [key] if is_from => Ok((key.clone(), zero)),
        [key] => Ok((key.clone(), Bytes::new())),
        _ if is_prefix => wrong("unexpected endkey argument with --prefix flag"),
        _ if is_from => wrong("unexpected endkey argument with --from-key flag"),
        [key, end, ..] => Ok((key.clone(), end.clone())),
        [] => Err(needs_a_permission()),
    }
}
