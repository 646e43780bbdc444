//! etcd's service `Auth`: logins, users and roles.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kv_api::failure::Denial;
use kv_api::json::rights::Modes;
use kv_api::key_range::KeyRange;
use kv_client::internal::token::Credentials;
use kv_proto::permission::Type;
use kv_proto::status::{Code, Status};
use kv_proto::{
    AuthEmptyRequest, AuthNameRequest, AuthRevisionResponse, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleRequest, AuthRoleRevokePermissionRequest,
    AuthRolesResponse, AuthStatusRequest, AuthUserAddRequest, AuthUserChangePasswordRequest,
    AuthUserGrantRoleRequest, AuthUserListResponse, AuthUserRevokeRoleRequest, AuthenticateRequest,
    AuthenticateResponse, HeaderResponse, Permission,
};
use kv_service::call::readiness::Purpose;
use kv_service::rights::{Change, Principal, Rights, Role};

use super::call::Call;
use super::context::{Context, REQUEST_TIMEOUT};
use super::errors::{canceled, status_from_denial, status_from_failure, status_from_reason};
use crate::lifecycle::Stage;
use crate::node::access::rights::{random_secret, unix_time};
use crate::node::admin::passwords::decode_hash;
use crate::node::admin::rights::change;

type Done = Result<HeaderResponse, Status>;

/// A login waits in the queue for as long as its client does.
pub async fn authenticate(mut call: Call<'_>) -> Result<(), Status> {
    let request: AuthenticateRequest = call.only_request().await?;
    let (context, name) = (Arc::clone(&call.context), request.name.clone());
    let result = tokio::select! {
        result = log_in(&context, request) => result,
        () = call.transport.canceled() => Err(canceled()),
        () = context.shared.node.lifecycle.reached(Stage::Stopped) => Err(Status::STOPPED),
    };
    if result.as_ref().is_err_and(|it| *it == Status::AUTH_FAILED) {
        // A name that no user has may be a password in the wrong field.
        let is_known = context.shared.node.rights().user(&name).is_ok();
        let who = if is_known { format!("{name:?}") } else { "an unknown user".to_owned() };
        context.client.write_audit_log(format_args!("log in as {who}: refused"));
    }
    call.respond(result?).await
}

/// A token is also the password of its owner, and comes back as it is.
async fn log_in(
    context: &Context,
    AuthenticateRequest { name, password }: AuthenticateRequest,
) -> Result<AuthenticateResponse, Status> {
    let (shared, credentials) =
        (&context.shared, Credentials { name: Some(name.clone()), token: password });
    let respond = |token| Ok(AuthenticateResponse { header: context.response_header(), token });
    if shared.node.find_in_file(&credentials).is_some() {
        return respond(credentials.token);
    }
    // A client that hears that rights are off goes on without a token.
    let may_have_users =
        shared.node.may_have_rights_on() || shared.node.check_readiness(Purpose::Entry).is_err();
    let is_current = shared.node.catch_up_within(true, REQUEST_TIMEOUT).await;
    if may_have_users && !is_current {
        return Err(Status::NO_LEADER);
    }
    if !shared.node.await_rights_of_store().await {
        return Err(status_from_denial(Denial::Awaited));
    }
    let refusal_without_rights = || match shared.node.tokens {
        Some(_) => Status::AUTH_FAILED,
        None => Status::AUTH_NOT_ENABLED,
    };
    if !shared.node.has_rights_on() {
        return Err(refusal_without_rights());
    }
    if shared.node.knows_token(&credentials) {
        return respond(credentials.token);
    }
    let hash_in = |rights: &Rights| rights.user(&name).ok().and_then(|it| it.password_hash.clone());
    loop {
        let hash = hash_in(&shared.node.rights());
        let verified = shared.passwords.verify(&name, &credentials.token, hash.clone());
        let is_right = verified.await.map_err(status_from_reason)?;
        // The rights may have changed during the wait.
        let rights = shared.node.rights();
        if !rights.is_enabled() {
            return Err(refusal_without_rights());
        } else if hash_in(&rights) == hash {
            let token = rights.sign_login(&name, unix_time()).filter(|_| is_right);
            return respond(token.ok_or(Status::AUTH_FAILED)?);
        }
    }
}

pub async fn status(
    context: Arc<Context>,
    _: AuthStatusRequest,
) -> Result<AuthRevisionResponse, Status> {
    context.shared.node.catch_up(false).await;
    let rights = context.shared.node.rights();
    let enabled = rights.is_enabled() || context.shared.node.tokens.is_some();
    // etcd counts from 1.
    let auth_revision = rights.version().saturating_add(1);
    Ok(AuthRevisionResponse { header: context.response_header(), enabled, auth_revision })
}

/// Unlike `POST /auth/enable`, this makes no token, so an administrator needs a way in already.
pub async fn enable(context: Arc<Context>, _: AuthEmptyRequest) -> Done {
    let node = &context.shared.node;
    if node.tokens.is_none() && !node.tls.names_clients && node.catch_up(true).await {
        let rights = node.rights();
        if rights.has_root() && rights.locked_out_at(context.client.principal()) <= unix_time() {
            let why = "No user with the role `root` could log in: give one a password first, or use kv auth \
                       enable, which makes a token.";
            return Err(status_from_denial(Denial::NotPossible(why.to_owned())));
        }
    }
    apply(&context, vec![Change::Enable(random_secret())]).await
}

pub async fn disable(context: Arc<Context>, _: AuthEmptyRequest) -> Done {
    apply(&context, vec![Change::Disable]).await
}

pub async fn add_user(context: Arc<Context>, request: AuthUserAddRequest) -> Done {
    let AuthUserAddRequest { name, password, options, hashed_password } = request;
    if name.is_empty() {
        return Err(Status::NO_TOKEN);
    }
    let mut changes = vec![Change::AddUser(name.clone())];
    if !options.is_some_and(|it| it.no_password) {
        changes.push(set_password(&context, name, password, &hashed_password).await?);
    }
    apply(&context, changes).await
}

pub async fn change_password(
    context: Arc<Context>,
    request: AuthUserChangePasswordRequest,
) -> Done {
    // As in etcd, the empty password lets nobody in.
    let change = match request.password.is_empty() && request.hashed_password.is_empty() {
        true => Change::SetPassword { user: request.name, hash: None },
        false => {
            set_password(&context, request.name, request.password, &request.hashed_password).await?
        }
    };
    apply(&context, vec![change]).await
}

pub async fn delete_user(context: Arc<Context>, request: AuthNameRequest) -> Done {
    apply(&context, vec![Change::DeleteUser(request.name)]).await
}

pub async fn grant_role(
    context: Arc<Context>,
    AuthUserGrantRoleRequest { user, role }: AuthUserGrantRoleRequest,
) -> Done {
    apply(&context, vec![Change::GrantRole { user, role }]).await
}

pub async fn revoke_role(context: Arc<Context>, request: AuthUserRevokeRoleRequest) -> Done {
    apply(&context, vec![Change::RevokeRole { user: request.name, role: request.role }]).await
}

pub async fn get_user(
    context: Arc<Context>,
    AuthNameRequest { name }: AuthNameRequest,
) -> Result<AuthRolesResponse, Status> {
    let rights = readable_rights(&context, |caller, _| caller == name).await?;
    let roles =
        rights.user(&name).map_err(status_from_denial)?.roles().map(str::to_owned).collect();
    Ok(AuthRolesResponse { header: context.response_header(), roles })
}

pub async fn list_users(
    context: Arc<Context>,
    _: AuthEmptyRequest,
) -> Result<AuthUserListResponse, Status> {
    let users =
        readable_rights(&context, |_, _| false).await?.users().map(|it| it.0.to_owned()).collect();
    Ok(AuthUserListResponse { header: context.response_header(), users })
}

pub async fn add_role(context: Arc<Context>, request: AuthNameRequest) -> Done {
    if request.name.is_empty() {
        return Err(Status::invalid("etcdserver: role name is empty"));
    }
    apply(&context, vec![Change::AddRole(request.name)]).await
}

pub async fn delete_role(context: Arc<Context>, request: AuthRoleRequest) -> Done {
    apply(&context, vec![Change::DeleteRole(request.role)]).await
}

pub async fn grant_permission(
    context: Arc<Context>,
    request: AuthRoleGrantPermissionRequest,
) -> Done {
    let permission =
        request.perm.ok_or_else(|| Status::invalid("etcdserver: permission not given"))?;
    let range =
        range_of(&permission.key, &permission.range_end).filter(|_| !permission.key.is_empty());
    let (range, modes) = range
        .zip(modes_of(permission.perm_type))
        .ok_or_else(|| status_from_denial(Denial::LastRoot))?;
    apply(&context, vec![Change::Grant { role: request.name, range, modes, replaces: true }]).await
}

pub async fn revoke_permission(
    context: Arc<Context>,
    request: AuthRoleRevokePermissionRequest,
) -> Done {
    // No role has a grant for an empty range.
    let nothing = || KeyRange { start: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") };
    let range = range_of(&request.key, &request.range_end).unwrap_or_else(nothing);
    apply(&context, vec![Change::Revoke { role: request.role, range, modes: Modes::BOTH }]).await
}

pub async fn get_role(
    context: Arc<Context>,
    request: AuthRoleRequest,
) -> Result<AuthRoleGetResponse, Status> {
    let role = request.role;
    let has_role =
        |caller: &str, rights: &Rights| rights.user(caller).is_ok_and(|it| it.has_role(&role));
    let rights = readable_rights(&context, has_role).await?;
    let perm = rights.grants(&role).map_err(status_from_denial)?.map(permission_of).collect();
    Ok(AuthRoleGetResponse { header: context.response_header(), perm })
}

pub async fn list_roles(
    context: Arc<Context>,
    _: AuthEmptyRequest,
) -> Result<AuthRolesResponse, Status> {
    let roles =
        readable_rights(&context, |_, _| false).await?.role_names().map(str::to_owned).collect();
    Ok(AuthRolesResponse { header: context.response_header(), roles })
}

async fn apply(context: &Context, changes: Vec<Change>) -> Done {
    let changed =
        change(&context.shared.node, &context.client, changes, Instant::now() + REQUEST_TIMEOUT);
    let unreached = changed.await.map_err(status_from_failure)?.unreached;
    if !unreached.is_empty() {
        let names = Vec::from_iter(unreached.iter().map(|it| it.as_str())).join(", ");
        let why = format!("the change is made, but these clusters have not got it yet: {names}");
        return Err(Status::new(Code::Unknown, why));
    }
    Ok(HeaderResponse { header: context.response_header() })
}

async fn set_password(
    context: &Context,
    user: String,
    password: String,
    hashed: &str,
) -> Result<Change, Status> {
    let hash = match password.is_empty() && !hashed.is_empty() {
        true => decode_hash(hashed).map_err(status_from_denial)?,
        false => context.shared.passwords.hash(password).await.map_err(status_from_reason)?,
    };
    Ok(Change::SetPassword { user, hash: Some(hash) })
}

/// The current rights, for an administrator, or for a user that asks about itself.
async fn readable_rights(
    context: &Context,
    is_own: impl Fn(&str, &Rights) -> bool,
) -> Result<Arc<Rights>, Status> {
    context.require_serving()?;
    if !context.shared.node.catch_up(true).await {
        return Err(Status::NO_LEADER);
    }
    let rights = context.shared.node.rights();
    match context.client.principal() {
        Principal::User(claim) if is_own(&claim.name, &rights) => context.check_role(Role::Read)?,
        _ => context.check_role(Role::Admin)?,
    }
    Ok(rights)
}

fn permission_of((range, modes): (KeyRange, Modes)) -> Permission {
    let or_lowest =
        |key: &Bytes| if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() };
    let range_end = range.single_key().map_or_else(|| or_lowest(&range.end), |_| Bytes::new());
    let kind = match (modes.read, modes.write) {
        (true, true) => Type::Readwrite,
        (true, false) => Type::Read,
        (false, _) => Type::Write,
    };
    Permission { perm_type: kind.into(), key: or_lowest(&range.start), range_end }
}

/// The keys of a permission; `None` if there are none.
pub fn range_of(key: &Bytes, range_end: &Bytes) -> Option<KeyRange> {
    let range = match &range_end[..] {
        b"" if key.is_empty() => return None,
        b"" => KeyRange::of_key(key),
        b"\0" => KeyRange { start: key.clone(), end: Bytes::new() },
        _ => KeyRange { start: key.clone(), end: range_end.clone() },
    };
    range.ends_after(key).then_some(range)
}

pub fn modes_of(perm_type: i32) -> Option<Modes> {
    Some(match Type::try_from(perm_type).ok()? {
        Type::Read => Modes::READ,
        Type::Write => Modes::WRITE,
        Type::Readwrite => Modes::BOTH,
    })
}
