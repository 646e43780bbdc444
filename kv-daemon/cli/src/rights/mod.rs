//! `kv auth`, and what it shares with `kv role` and `kv user`. They manage the rights in the store;
//! the file of tokens belongs to `kv token`.

pub mod listing;
pub mod quota;
pub mod role;
pub mod user;

use hyper::Method;
use kv_api::json::rights::{AuthStatus, Keys, RightsChanged};
use kv_client::internal::rights;
use kv_client::{Error, KeyRange};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::args::{AuthCommand, Format};
use crate::exit::{CliError, OUTCOME_UNKNOWN, UNHEALTHY};
use crate::output::{self, Table, escaped};
use crate::session::Session;

pub async fn run(session: &Session, command: AuthCommand) -> Result<(), CliError> {
    match command {
        AuthCommand::Enable => {
            output::make_stdout_private()?;
            let changed = change(session, Method::POST, "/auth/enable", None).await;
            let changed = changed.map_err(|mut error| {
                if error.code == OUTCOME_UNKNOWN {
                    error.message += ". If rights are on and you have no token, start a node with \
                                      an admin in --auth-file";
                }
                error
            })?;
            let note = format!(
                "rights are on. The new token {} of the user root cannot be shown again: keep it, \
                 and put it into KV_TOKEN for the next commands",
                changed.token_id.as_deref().unwrap_or_default()
            );
            report(session, &changed, &note)
        }
        AuthCommand::Disable => {
            let changed = change(session, Method::POST, "/auth/disable", None).await?;
            report(
                session,
                &changed,
                "rights are off: a node without --auth-file, --tls-client-ca or --insecure serves only its own machine",
            )
        }
        AuthCommand::Status => {
            let AuthStatus { enabled, version, .. } = read(session, "/auth").await?;
            let mut table = Table::new(&["rights", ">version"]);
            table.add_row([if enabled { "on" } else { "off" }.to_owned(), version.to_string()]);
            let document = json!({ "enabled": enabled, "version": version });
            Ok(output::print_data(session.format, &table, &document)?)
        }
        AuthCommand::Whoami => whoami(session).await,
    }
}

async fn whoami(session: &Session) -> Result<(), CliError> {
    let status: AuthStatus = read(session, "/auth").await?;
    let mut table = Table::new(&["what", "value"]);
    table.add_row(["name".to_owned(), escaped(status.name.as_deref().unwrap_or("-").as_bytes())]);
    for role in &status.roles {
        table.add_row(["role".to_owned(), escaped(role.as_bytes())]);
    }
    for (mode, ranges) in [("read", &status.read), ("write", &status.write)] {
        for keys in ranges {
            table.add_row([mode.to_owned(), describe(&range_of(keys)?)]);
        }
    }
    output::print_data(session.format, &table, &status)?;
    if status.from_file {
        session.print_note("this token is from --auth-file, and belongs to no user of the store");
    } else if !status.enabled {
        session.print_note(
            "rights are off, so every client that gets in may do everything; see kv auth enable",
        );
    }
    Ok(())
}

async fn read<T: DeserializeOwned>(session: &Session, path: &str) -> Result<T, CliError> {
    rights::read(&session.client, path).await.map_err(explain)
}

async fn change(
    session: &Session,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<RightsChanged, CliError> {
    rights::change(&session.client, method, path, body).await.map_err(explain)
}

/// Prints a new token even if some clusters lack the change, because it cannot be shown again.
fn report(session: &Session, changed: &RightsChanged, note: &str) -> Result<(), CliError> {
    let print = || -> Result<(), CliError> {
        match (&changed.token, session.format) {
            (Some(_), Format::Json) => output::print_secret(
                &serde_json::to_string(changed).map_err(CliError::from_library)?,
            )?,
            (Some(token), _) => output::print_secret(token)?,
            (None, Format::Json) => output::print_json(changed)?,
            (None, _) => {}
        }
        Ok(())
    };
    print().map_err(|mut error| {
        error.message += ". The change is made all the same. If its token was the only one of root, \
                          start a node with an admin in --auth-file";
        error
    })?;
    session.print_note(note);
    if changed.unreached.is_empty() {
        return Ok(());
    }
    let message = format!(
        "the change is made, but these clusters go by the old rights until they reach another \
         one: {}",
        changed.unreached.join(", ")
    );
    Err(CliError::new(UNHEALTHY, message))
}

fn explain(error: Error) -> CliError {
    match error {
        // The usual advice is to read the key.
        Error::OutcomeUnknown(why) => CliError::new(
            OUTCOME_UNKNOWN,
            format!(
                "the change may have been made ({why}); see kv auth status, kv user list or kv \
                 role list before you repeat it"
            ),
        ),
        error => error.into(),
    }
}

pub fn range_of(keys: &Keys) -> Result<KeyRange, Error> {
    keys.range().map_err(Error::InvalidAnswer)
}

/// A range in words. Unlike in the servers' log, text that is not ASCII stays readable.
fn describe(range: &KeyRange) -> String {
    let (start, end) = (escaped(&range.start), escaped(&range.end));
    match range.single_key() {
        _ if *range == KeyRange::default() => "all keys".to_owned(),
        Some(_) => format!("the key {start}"),
        None if *range == KeyRange::with_prefix(&range.start) => format!("the prefix {start}"),
        None if end.is_empty() => format!("the keys from {start} on"),
        None if start.is_empty() => format!("the keys before {end}"),
        None => format!("the keys from {start} to before {end}"),
    }
}
