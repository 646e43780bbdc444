//! Asks before a command does what the user may not have meant. The answer is `--yes`, or is typed at a
//! terminal.

use std::io::{self, IsTerminal, Write as _};

use bytes::Bytes;
use kv_api::keys::KEY_BYTES_MAX;
use kv_client::{Client, Error, ListOptions};

use crate::exit::CliError;
use crate::output::escaped;
use crate::session::Session;
use crate::terminal;

/// Succeeds if the user accepts `danger`, which is a clause such as "this would delete 3 keys".
pub fn require(yes: bool, danger: &str) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    match ask(&format!("{danger}. Go on?"))? {
        Some(true) => Ok(()),
        Some(false) => Err(CliError::other("nothing was changed")),
        None => Err(CliError::usage(format!("{danger}. Nothing was changed; to go on, add --yes"))),
    }
}

/// The user's answer, or `None` if there is no terminal to ask at.
pub fn ask(question: &str) -> Result<Option<bool>, CliError> {
    if !io::stdin().is_terminal() || !io::stderr().is_terminal() {
        return Ok(None);
    }
    let _ = write!(io::stderr(), "{} [y/N] ", terminal::sanitize(question.as_bytes()));
    let mut answer = String::new();
    let read_result = io::stdin().read_line(&mut answer);
    read_result.map_err(|error| CliError::other(format!("cannot read the answer: {error}")))?;
    Ok(Some(matches!(answer.trim(), "y" | "Y" | "yes")))
}

/// For a command that deletes or overwrites by a prefix: asks if that reaches beyond the folder of its name.
pub async fn require_whole_name(
    client: &Client,
    prefix: &Bytes,
    yes: bool,
) -> Result<(), CliError> {
    if yes {
        return Ok(());
    }
    longer_name(client, prefix).await?.map_or(Ok(()), |danger| require(false, &danger))
}

/// For a dry run: says what [`require_whole_name`] would ask.
pub async fn note_longer_name(session: &Session, prefix: &Bytes) -> Result<(), CliError> {
    if let Some(danger) = longer_name(&session.client, prefix).await? {
        session.print_note(danger);
    }
    Ok(())
}

/// Describes a key such as `app2/x` for the prefix `app`, if the store has one.
pub async fn longer_name(client: &Client, prefix: &Bytes) -> Result<Option<String>, CliError> {
    let Some(separator) = missing_separator(client, prefix).await? else { return Ok(None) };
    let (name, with) = (escaped(prefix), |next: u8| Bytes::from([prefix, &[next][..]].concat()));
    for (start, end) in [(with(separator + 1), Bytes::new()), (with(0), with(separator))] {
        let options = ListOptions { prefix: prefix.clone(), start, end, ..Default::default() };
        if let Some(key) = first_key(client, options).await.map_err(|it| cannot_tell(prefix, it))? {
            return Ok(Some(format!(
                "the prefix `{name}` ends in the middle of a name, so it also takes `{}`; the folder \
                 alone is `{name}{}`",
                escaped(&key),
                char::from(separator)
            )));
        }
    }
    Ok(None)
}

/// The character that would make a folder of a prefix that ends like a name.
async fn missing_separator(client: &Client, prefix: &[u8]) -> Result<Option<u8>, CliError> {
    // No key is longer than a prefix of the maximum length.
    let last = prefix.last().filter(|it| !b"/:".contains(it) && prefix.len() < KEY_BYTES_MAX);
    let Some(last) = last else { return Ok(None) };
    if last.is_ascii_alphanumeric() || !last.is_ascii() {
        return Ok(Some(if prefix.contains(&b':') && !prefix.contains(&b'/') {
            b':'
        } else {
            b'/'
        }));
    }
    // Another sign is a separator, as in `tmp-`, unless there is a folder of that name, as for `c++`.
    let folder = ListOptions { prefix: [prefix, b"/"].concat().into(), ..Default::default() };
    match first_key(client, folder).await {
        Ok(key) => Ok(key.map(|_| b'/')),
        Err(Error::Denied(_)) => Ok(None),
        Err(error) => Err(cannot_tell(prefix, error)),
    }
}

async fn first_key(client: &Client, options: ListOptions) -> Result<Option<Bytes>, Error> {
    let page = client.list(ListOptions { keys_only: true, ..options }).next_page(100).await?;
    Ok(page.items.into_iter().map(|it| it.key).find(|key| !crate::mirror::has_mark_name(key)))
}

fn cannot_tell(prefix: &[u8], error: Error) -> CliError {
    let CliError { code, message, .. } = error.into();
    let what =
        format!("cannot tell which names begin with `{}` (--yes takes them all)", escaped(prefix));
    CliError::new(code, format!("{what}, so nothing was changed: {message}"))
}
