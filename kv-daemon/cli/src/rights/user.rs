//! `kv user`. A password is never an argument, which other users of the machine could see.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use hyper::Method;
use kv_api::json::rights::User;
use kv_api::text::tokens::{TOKEN_PREFIX, mask_tokens};
use kv_client::internal::rights::path_of;
use kv_service::rights::TokenId;
use serde_json::json;

use super::{change, read, report};
use crate::args::{Name, UserCommand};
use crate::exit::CliError;
use crate::output::{self, Table, escaped};
use crate::session::Session;
use crate::terminal;

/// Far more than the servers accept, so a line that is cut here is refused.
const LINE_BYTES_MAX: u64 = 4096;

pub async fn run(session: &Session, command: UserCommand) -> Result<(), CliError> {
    let update = |name: &str, body| (Method::PATCH, path_of("users", name), Some(body));
    let ((method, path, body), note) = match command {
        UserCommand::List => return list(session).await,
        UserCommand::Show(user) => return show(session, &user.name).await,
        UserCommand::Token { user, ttl } => return add_token(session, &user.name, ttl).await,
        // etcdctl takes the rest for a password, unless that is given in another way.
        UserCommand::Add { user, password_stdin: false, no_password: false, .. }
            if user.name.contains(':') =>
        {
            return Err(CliError::usage(
                "a password is no part of the name: use kv user add NAME --password-stdin. With that option \
                 or --no-password, a name may have a colon",
            ));
        }
        UserCommand::Revoke { role, .. }
            if role.starts_with(TOKEN_PREFIX) && mask_tokens(&role) != role =>
        {
            return Err(CliError::usage(
                "this takes a role away. For a token, use kv user revoke-token with the id that kv user show NAME prints",
            ));
        }
        UserCommand::Add { user: Name { name }, roles, password_stdin, .. } => {
            let password = password_stdin.then(read_password).transpose()?;
            let body = json!({ "name": name, "roles": roles, "password": password });
            ((Method::POST, "/auth/users".into(), Some(body)), format!("added the user {name:?}"))
        }
        UserCommand::Delete(Name { name }) => (
            (Method::DELETE, path_of("users", &name), None),
            format!("deleted the user {name:?} and its tokens"),
        ),
        UserCommand::Grant { user: Name { name }, role } => (
            update(&name, json!({ "grant": [role] })),
            format!("the user {name:?} has the role {role:?}"),
        ),
        UserCommand::Revoke { user: Name { name }, role } => (
            update(&name, json!({ "revoke": [role] })),
            format!("the user {name:?} has lost the role {role:?}"),
        ),
        UserCommand::Password { password: Some(_), .. } => {
            return Err(CliError::usage("give the password on standard input, not as an argument"));
        }
        UserCommand::Password { user: Name { name }, remove: true, .. } => {
            (update(&name, json!({ "password": "" })), format!("the user {name:?} has no password"))
        }
        UserCommand::Password { user: Name { name }, .. } => (
            update(&name, json!({ "password": read_password()? })),
            format!("the user {name:?} has a new password"),
        ),
        UserCommand::RevokeToken { id } => {
            // The token itself must get neither into a URL nor into a message.
            let why = "give the id of the token: 16 hex digits, as kv user show NAME prints them";
            let id = TokenId::parse(&id).ok_or_else(|| CliError::usage(why))?.to_string();
            ((Method::DELETE, path_of("tokens", &id), None), format!("revoked the token {id}"))
        }
    };
    report(session, &change(session, method, &path, body).await?, &note)
}

async fn add_token(session: &Session, user: &str, ttl: Option<Duration>) -> Result<(), CliError> {
    if ttl.is_some_and(|it| it.as_secs() == 0) {
        return Err(CliError::usage("--ttl must be at least 1s; omit it for a token without end"));
    }
    output::make_stdout_private()?;
    let body = json!({ "user": user, "ttl": ttl.map(|it| format!("{}s", it.as_secs())) });
    let changed = change(session, Method::POST, "/auth/tokens", Some(body)).await?;
    let ends_at = ttl.map(|it| (UNIX_EPOCH.elapsed().unwrap_or_default() + it).as_secs());
    let id = changed.token_id.as_deref().unwrap_or_default();
    let note = format!("the new token of {user:?} has the id {id}, and {}", describe_end(ends_at));
    report(session, &changed, &note)
}

async fn list(session: &Session) -> Result<(), CliError> {
    let users: Vec<User> = read(session, "/auth/users").await?;
    let mut table = Table::new(&["name", "roles", "password", ">tokens"]);
    for User { name, roles, has_password, tokens } in &users {
        let roles = if roles.is_empty() { "-".to_owned() } else { roles.join(", ") };
        let fields: [&str; 4] = [name, &roles, yes_or_no(*has_password), &tokens.len().to_string()];
        table.add_row(fields.map(|it| escaped(it.as_bytes())));
    }
    Ok(output::print_data(session.format, &table, &users)?)
}

async fn show(session: &Session, name: &str) -> Result<(), CliError> {
    let user: User = read(session, &path_of("users", name)).await?;
    let mut table = Table::new(&["what", "value"]);
    let mut add = |what: &str, it: &str| table.add_row([what.to_owned(), escaped(it.as_bytes())]);
    add("name", &user.name);
    user.roles.iter().for_each(|role| add("role", role));
    add("password", yes_or_no(user.has_password));
    for token in &user.tokens {
        add("token", &format!("{} {}", token.id, describe_end(token.ends_at)));
    }
    Ok(output::print_data(session.format, &table, &user)?)
}

/// The first line of standard input.
fn read_password() -> Result<String, CliError> {
    let set_terminal =
        |mode| io::stdin().is_terminal().then(|| Command::new("stty").arg(mode).status());
    if let Some(status) = set_terminal("-echo") {
        let is_hidden = status.is_ok_and(|it| it.success());
        terminal::print_message(if is_hidden { "Password:" } else { "Password (will be shown):" });
    }
    let mut line = String::new();
    let result = io::stdin().lock().take(LINE_BYTES_MAX).read_line(&mut line);
    set_terminal("echo");
    result.map_err(|why| CliError::other(format!("cannot read the password: {why}")))?;
    match line.lines().next() {
        None | Some("") => Err(CliError::usage(
            "standard input has no password; to remove one, use kv user password NAME --remove",
        )),
        Some(password) => Ok(password.to_owned()),
    }
}

fn describe_end(ends_at: Option<u64>) -> String {
    let Some(seconds) = ends_at else { return "has no end".to_owned() };
    // The calendar ends with the year 9999.
    let end = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds.min(253_402_300_799));
    format!("ends {} {:02}:{:02} UTC", end.date(), end.hour(), end.minute())
}

fn yes_or_no(it: bool) -> &'static str {
    if it { "yes" } else { "no" }
}
