//! `kv delete`.

use kv_client::internal::history::locate_write;
use kv_client::internal::rights::{AuthStatus, read};
use kv_client::internal::{delete_prefix, format_position};
use kv_client::{DeleteResult, KeyRange, ListOptions};
use serde_json::json;

use crate::args::{DeleteArgs, Format};
use crate::confirm;
use crate::data::precondition_of;
use crate::exit::{CliError, DENIED};
use crate::hints::{NO_WILDCARD, for_missing_key};
use crate::list::print_keys;
use crate::output::{self, count_with_noun, escaped};
use crate::rights::range_of;
use crate::session::Session;

pub async fn delete(session: &Session, args: DeleteArgs) -> Result<(), CliError> {
    let key = session.bytes(&args.key)?;
    if args.prefix && key.is_empty() {
        return Err(CliError::usage(
            "--prefix needs a prefix, so that an empty variable cannot delete all keys. To delete \
             all, name each prefix that kv du lists",
        ));
    }
    let hint = |count| match count {
        0 if args.prefix && key.contains(&b'*') => format!("; {NO_WILDCARD}"),
        0 if !args.prefix => for_missing_key(&key, "kv delete PREFIX --prefix"),
        _ => String::new(),
    };
    if args.dry_run {
        let range = if args.prefix { KeyRange::with_prefix(&key) } else { KeyRange::of_key(&key) };
        require_right_to_write(session, "delete", [range.clone()]).await?;
        if args.prefix {
            confirm::note_longer_name(session, &key).await?;
        }
        let KeyRange { start, end } = range;
        let options = ListOptions { start, end, keys_only: true, ..ListOptions::default() };
        let (count, _) = print_keys(session, options, &[], u64::MAX).await?;
        session.print_note(format!(
            "would delete {}{}",
            count_with_noun(count, "key"),
            hint(count)
        ));
        return Ok(());
    }
    if args.prefix {
        confirm::require_whole_name(&session.client, &key, args.yes).await?;
    }
    let mut steps = Vec::new();
    let result = match args.prefix {
        true => delete_prefix(&session.client, &key, &mut steps).await,
        false => session.client.delete(&key, precondition_of(args.if_rev)).await,
    };
    if let (false, Ok(DeleteResult { deleted: 1.., revision })) = (args.prefix, &result) {
        steps.extend(
            Some(session.revision_of_write(&key, *revision).await)
                .filter(|it| it.cluster.is_some()),
        );
    }
    for step in steps.iter_mut().filter(|it| it.cluster.is_none()) {
        *step = locate_write(&session.client, &KeyRange::with_prefix(&key), step.number).await;
    }
    let undo = (!steps.is_empty()).then(|| format_position(&steps));
    let response = result.inspect_err(|_| {
        undo.iter()
            .for_each(|it| session.print_warning(format!("some keys are deleted: kv undo {it}")));
    })?;
    if session.format == Format::Json {
        let mut json = json!({ "deleted": response.deleted, "revision": response.revision });
        undo.into_iter().for_each(|undo| json["undo"] = undo.into());
        return Ok(output::print_json(&json)?);
    }
    let outcome = match response.deleted {
        count if args.prefix => format!("deleted {}", count_with_noun(count, "key")),
        0 => "the key did not exist".to_owned(),
        _ => "deleted".to_owned(),
    };
    let revision = undo.clone().unwrap_or(response.revision.to_string());
    // Without a change, the revision is that of somebody else's write.
    session.print_note(match response.deleted {
        0 => outcome + &hint(0),
        _ => format!("{outcome}, revision {revision}"),
    });
    if let Some(undo) = undo {
        session.print_note(format!("while the history has it, this takes it back: kv undo {undo}"));
    }
    Ok(())
}

/// Fails early, for a command with several steps. Without an answer, each write is still checked by its server.
pub async fn require_right_to_write(
    session: &Session,
    verb: &str,
    ranges: impl IntoIterator<Item = KeyRange>,
) -> Result<(), CliError> {
    let Ok(status) = read::<AuthStatus>(&session.client, "/auth").await else { return Ok(()) };
    let writable = Vec::from_iter(status.write.iter().filter_map(|it| range_of(it).ok()));
    let is_writable = |range: &KeyRange| {
        writable.iter().any(|it| it.clone().intersection(range.clone()) == *range)
    };
    let keys = match ranges.into_iter().find(|it| !is_writable(it)) {
        None => return Ok(()),
        Some(range) if range == KeyRange::of_key(&range.start) => {
            format!("`{}`", escaped(&range.start))
        }
        Some(_) => "these keys".to_owned(),
    };
    Err(CliError::new(DENIED, format!("you may not {verb} {keys}; see kv auth whoami")))
}
