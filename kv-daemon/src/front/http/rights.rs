//! `/auth`: users, roles and tokens. Each request makes its changes together, or not at all.

use std::sync::Arc;

use kv_api::failure::{Denial, Failure};
use kv_api::json::rights::{
    AuthStatus, Grant, Keys, Modes, NewToken, NewUser, RightsChanged, Role, RoleUpdate, User,
    UserToken, UserUpdate,
};
use kv_api::key_range::KeyRange;
use kv_api::params::{BadParam, percent_decode};
use kv_api::units::parse_duration;
use kv_service::rights::{self, Change, KeySet, Principal, ROOT, Rights, TokenId, check_name};
use serde::de::DeserializeOwned;
use warp::http::header::CACHE_CONTROL;
use warp::http::{HeaderValue, StatusCode};

use super::reply::{self, Response};
use super::request::{HttpError, RequestContext, bad_param, parse_json};
use crate::front::shared::Shared;
use crate::node::access::rights::{digest_of, random_secret};
use crate::node::admin::rights::{Changed, change, new_token};

const BODY_BYTES_MAX: u64 = 1 << 20;
/// Enough to revoke and to grant every role of a store. A change takes far more memory than a name.
const NAMED_ROLES_MAX: usize = 20_000;
/// More changes than this are checked and encoded in the background.
const QUICK_CHANGES_MAX: usize = 100;

type Reply = Result<Response, HttpError>;

/// `GET /auth`
pub async fn status(mut context: RequestContext<'_>) -> Reply {
    context.refuse_unknown_params_and_conditions()?;
    context.node.catch_up(false).await;
    let (all, who) = (context.node.rights(), context.client.principal());
    let access = all.access_of(who)?;
    let list = |keys: Option<&KeySet>| match keys {
        Some(keys) => keys.ranges().iter().map(Keys::of).collect(),
        None => vec![Keys::of(&KeyRange::default())],
    };
    let user =
        access.filter(|_| matches!(who, Principal::User(_))).and_then(|it| all.user(&it.name).ok());
    Ok(context.json(&AuthStatus {
        enabled: all.is_enabled(),
        version: all.version(),
        name: access.map(|it| it.name.clone()),
        from_file: matches!(who, Principal::Declared(_)),
        root: access.is_none_or(|it| it.role == rights::Role::Admin),
        roles: user.iter().flat_map(|it| it.roles()).map(str::to_owned).collect(),
        read: list(access.map(|it| &it.readable)),
        write: list(access.map(|it| &it.writable)),
    }))
}

/// `POST /auth/enable`. It also makes a token for `root`, so that nobody is locked out.
pub async fn enable(context: RequestContext<'_>) -> Reply {
    let (token, addition) = new_token(ROOT.to_owned(), None);
    apply(context, vec![Change::EnsureRoot, addition, Change::Enable(random_secret())], Some(token))
        .await
}

/// `POST /auth/disable`
pub async fn disable(context: RequestContext<'_>) -> Reply {
    apply(context, vec![Change::Disable], None).await
}

/// `GET /auth/users`
pub async fn list_users(mut context: RequestContext<'_>) -> Reply {
    let all = current_rights(&mut context)?;
    Ok(context.json(&Vec::from_iter(all.users().map(|(name, it)| user(&all, name, it)))))
}

/// `GET /auth/users/{name}`
pub async fn show_user(mut context: RequestContext<'_>) -> Reply {
    let (all, name) = (current_rights(&mut context)?, name_in_path(&context)?);
    Ok(context.json(&user(&all, &name, all.user(&name)?)))
}

/// `POST /auth/users`
pub async fn add_user(mut context: RequestContext<'_>) -> Reply {
    let NewUser { name, roles, password } =
        body(&mut context, r#"{"name":"pay-api","roles":["pay"]}"#).await?;
    let update = UserUpdate {
        grant: roles,
        revoke: Vec::new(),
        password: password.filter(|it| !it.is_empty()),
    };
    let changes = [
        vec![Change::AddUser(name.clone())],
        changes_of(&context.api.shared, &name, update).await?,
    ];
    apply(context, changes.concat(), None).await
}

/// `PATCH /auth/users/{name}`
pub async fn update_user(mut context: RequestContext<'_>) -> Reply {
    let (name, update) =
        (name_in_path(&context)?, body(&mut context, r#"{"grant":["pay"]}"#).await?);
    let changes = changes_of(&context.api.shared, &name, update).await?;
    apply(context, changes, None).await
}

/// `DELETE /auth/users/{name}`
pub async fn delete_user(context: RequestContext<'_>) -> Reply {
    let name = name_in_path(&context)?;
    apply(context, vec![Change::DeleteUser(name)], None).await
}

/// `POST /auth/tokens`
pub async fn add_token(mut context: RequestContext<'_>) -> Reply {
    let NewToken { user, ttl } = body(&mut context, r#"{"user":"pay-api","ttl":"90d"}"#).await?;
    let lifetime = ttl.map(|it| parse_duration(&it)).transpose().map_err(BadParam)?;
    if lifetime.is_some_and(|it| it.as_secs() == 0) {
        return Err(bad_param(
            "`ttl` must be at least 1s; leave it out for a token without end".to_owned(),
        ));
    }
    let (token, addition) = new_token(user, lifetime);
    apply(context, vec![addition], Some(token)).await
}

/// `DELETE /auth/tokens/{id}`
pub async fn revoke_token(context: RequestContext<'_>) -> Reply {
    let id = TokenId::parse(context.path_param).ok_or(Denial::NoSuchToken)?;
    apply(context, vec![Change::RevokeToken(id)], None).await
}

/// `GET /auth/roles`
pub async fn list_roles(mut context: RequestContext<'_>) -> Reply {
    let all = current_rights(&mut context)?;
    Ok(context.json(&all.role_names().map(|name| role(&all, name)).collect::<Result<Vec<_>, _>>()?))
}

/// `GET /auth/roles/{name}`
pub async fn show_role(mut context: RequestContext<'_>) -> Reply {
    let all = current_rights(&mut context)?;
    Ok(context.json(&role(&all, &name_in_path(&context)?)?))
}

/// `POST /auth/roles`
pub async fn add_role(mut context: RequestContext<'_>) -> Reply {
    let Role { name, grants } = body(&mut context, r#"{"name":"pay"}"#).await?;
    let changes = [vec![Change::AddRole(name.clone())], grants_for(&name, &grants)?];
    apply(context, changes.concat(), None).await
}

/// `PATCH /auth/roles/{name}`
pub async fn update_role(mut context: RequestContext<'_>) -> Reply {
    let example = r#"{"grant":[{"keys":{"prefix":"pay/"},"read":true,"write":true}]}"#;
    let (name, RoleUpdate { grant, revoke }) =
        (name_in_path(&context)?, body(&mut context, example).await?);
    check_name(&name)?;
    let mut changes = Vec::new();
    for it in revoke {
        let range = it.keys.range().map_err(BadParam)?;
        if !it.read && !it.write {
            return Err(bad_param("say what to revoke, with `read` or `write`".to_owned()));
        }
        changes.push(Change::Revoke { role: name.clone(), range, modes: it.modes() });
    }
    changes.extend((!grant.is_empty()).then(|| Change::EnsureRole(name.clone())));
    changes.extend(grants_for(&name, &grant)?);
    apply(context, changes, None).await
}

/// `DELETE /auth/roles/{name}`
pub async fn delete_role(context: RequestContext<'_>) -> Reply {
    let name = name_in_path(&context)?;
    apply(context, vec![Change::DeleteRole(name)], None).await
}

pub(super) async fn apply(
    mut context: RequestContext<'_>,
    changes: Vec<Change>,
    token: Option<String>,
) -> Reply {
    context.refuse_unknown_params_and_conditions()?;
    if changes.is_empty() {
        return Err(bad_param("the body changes nothing".to_owned()));
    }
    let (shared, is_quick) = (&context.api.shared, changes.len() <= QUICK_CHANGES_MAX);
    let (node, client, deadline) =
        (Arc::clone(&shared.node), context.client.clone(), context.deadline);
    let changing = async move { change(&node, &client, changes, deadline).await };
    let Changed { version, unreached } = match is_quick {
        true => changing.await?,
        false => shared.run_in_background(changing).await?,
    };
    let status = if unreached.is_empty() { StatusCode::OK } else { StatusCode::ACCEPTED };
    let unreached = unreached.iter().map(ToString::to_string).collect();
    let token_id = token.as_deref().map(|it| TokenId::of(&digest_of(it)).to_string());
    let mut response =
        reply::json(status, &RightsChanged { version, unreached, token, token_id }, context.pretty);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// The node has caught up before it let an administrator in.
fn current_rights(context: &mut RequestContext<'_>) -> Result<Arc<Rights>, HttpError> {
    context.refuse_unknown_params_and_conditions()?;
    let rights = context.node.rights();
    context.local_admin().map(|_| rights)
}

async fn body<T: DeserializeOwned + Send + 'static>(
    context: &mut RequestContext<'_>,
    example: &'static str,
) -> Result<T, HttpError> {
    let body = context.read_body(BODY_BYTES_MAX).await?;
    let parsing = context.api.shared.parse(body.bytes.clone(), move |json| {
        // The parser's message could quote a password.
        parse_json(&json, example).map_err(|error| {
            match json.windows(8).any(|it| it == b"password") {
                true => bad_param(format!(
                    "the body is not JSON like {example}, with `password` as a string"
                )),
                false => error,
            }
        })
    });
    parsing.await
}

fn name_in_path(context: &RequestContext<'_>) -> Result<String, HttpError> {
    let name = percent_decode(context.path_param.as_bytes(), false);
    let name = name.and_then(|it| String::from_utf8(it.into_owned()).ok());
    name.ok_or_else(|| bad_param("the name is not percent-encoded UTF-8".to_owned()))
}

async fn changes_of(
    shared: &Shared,
    name: &str,
    update: UserUpdate,
) -> Result<Vec<Change>, HttpError> {
    check_name(name)?;
    if NAMED_ROLES_MAX < update.revoke.len() + update.grant.len() {
        return Err(bad_param(format!("the body may name at most {NAMED_ROLES_MAX} roles")));
    }
    let user = || name.to_owned();
    let revoked = update.revoke.into_iter().map(|role| Change::RevokeRole { user: user(), role });
    let granted = update.grant.into_iter().map(|role| Change::GrantRole { user: user(), role });
    let mut changes = Vec::from_iter(revoked.chain(granted));
    if let Some(password) = update.password {
        let hash = match password.is_empty() {
            true => None,
            false => Some(shared.passwords.hash(password).await.map_err(Failure::from)?),
        };
        changes.push(Change::SetPassword { user: user(), hash });
    }
    Ok(changes)
}

fn grants_for(role: &str, grants: &[Grant]) -> Result<Vec<Change>, HttpError> {
    check_name(role)?;
    let change = |it: &Grant| {
        let range = it.keys.range().map_err(BadParam)?;
        Ok(Change::Grant { role: role.to_owned(), range, modes: it.modes(), replaces: false })
    };
    grants.iter().map(change).collect()
}

fn user(all: &Rights, name: &str, user: &rights::User) -> User {
    let tokens = all.tokens_of(name);
    User {
        name: name.to_owned(),
        roles: user.roles().map(str::to_owned).collect(),
        has_password: user.password_hash.is_some(),
        tokens: tokens
            .map(|(id, it)| UserToken { id: id.to_string(), ends_at: it.ends_at })
            .collect(),
    }
}

fn role(all: &Rights, name: &str) -> Result<Role, Denial> {
    let everything = (name == ROOT).then(|| (KeyRange::default(), Modes::BOTH));
    let grants = everything
        .into_iter()
        .chain(all.grants(name)?)
        .map(|(range, modes)| Grant::new(&range, modes));
    Ok(Role { name: name.to_owned(), grants: grants.collect() })
}
