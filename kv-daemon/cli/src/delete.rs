//! `kv delete`.

use std::collections::{BTreeMap, BTreeSet};

use kv_api::json::history::UndoScope;
use kv_api::json::rights::AuthStatus;
use kv_client::internal::history::{self, locate_write};
use kv_client::internal::rights::read;
use kv_client::internal::{delete_prefix, format_position};
use kv_client::{DeleteResult, Error, KeyRange, ListOptions, Revision};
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
use crate::undo::why_left;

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
    let is_shown = !session.quiet || session.format == Format::Json || result.is_err();
    let Offer { steps: undoable, remarks } =
        if is_shown { offer_for(session, &steps).await } else { Offer::default() };
    let position_of = |steps: &[Revision]| (!steps.is_empty()).then(|| format_position(steps));
    let (position, undo) = (position_of(&steps), position_of(&undoable));
    let response = result.inspect_err(|_| {
        if let Some(position) = &position {
            session.print_warning(match &undo {
                Some(undo) => format!("some keys are deleted: kv undo {undo}"),
                None => format!("some keys are deleted, revision {position}"),
            });
            remarks.iter().for_each(|it| session.print_warning(it));
        }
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
    let revision = position.unwrap_or(response.revision.to_string());
    // Without a change, the revision is that of somebody else's write.
    session.print_note(match response.deleted {
        0 => outcome + &hint(0),
        _ => format!("{outcome}, revision {revision}"),
    });
    remarks.iter().for_each(|it| session.print_note(it));
    if let Some(undo) = undo {
        session.print_note(format!("while the history has it, this takes it back: kv undo {undo}"));
    }
    Ok(())
}

/// The steps of a delete that an undo can take back, and what it cannot.
#[derive(Default)]
struct Offer {
    steps: Vec<Revision>,
    remarks: Vec<String>,
}

/// Asks each cluster for a dry run. The steps of one that does not answer are offered.
async fn offer_for(session: &Session, steps: &[Revision]) -> Offer {
    let mut by_cluster = BTreeMap::<_, BTreeSet<u64>>::new();
    for step in steps {
        by_cluster.entry(step.cluster.as_ref()).or_default().insert(step.number);
    }
    let (mut offer, mut left_count) = (Offer::default(), 0);
    for (cluster, numbers) in by_cluster {
        let own = Vec::from_iter(steps.iter().filter(|it| it.cluster.as_ref() == cluster).cloned());
        let (name, scope) = (format_position(&own), UndoScope::Revisions(numbers));
        match history::undo(&session.client, (cluster, &scope), &KeyRange::default(), true).await {
            Ok(plan) if plan.exceeds_history => offer.remarks.push(format!(
                "revision {name} is larger than the history, so the next write makes it final"
            )),
            Ok(plan) => {
                left_count += plan.items.iter().filter_map(why_left).count() as u64;
                if plan.restored != 0 {
                    offer.steps.extend(own);
                }
            }
            Err(Error::InvalidRequest(problem)) if problem.kind == "compacted" => {
                offer.remarks.push(format!("revision {name} has left the history, so it is final"));
            }
            Err(_) => offer.steps.extend(own),
        }
    }
    if left_count != 0 {
        let keys = count_with_noun(left_count, "key");
        offer.remarks.push(format!(
            "an undo leaves out {keys} with a time to live, an ended lease or a later change"
        ));
    }
    offer
}

/// Fails early, for a command with several steps. Without an answer, each write is still checked by its server.
pub async fn require_right_to_write(
    session: &Session,
    verb: &str,
    ranges: impl IntoIterator<Item = KeyRange>,
) -> Result<(), CliError> {
    WritableKeys::read(session).await.require(verb, ranges)
}

/// The keys that the user may write. `None` if the server does not say.
pub struct WritableKeys(Option<Vec<KeyRange>>);

impl WritableKeys {
    pub async fn read(session: &Session) -> WritableKeys {
        let status = read::<AuthStatus>(&session.client, "/auth").await.ok();
        WritableKeys(status.map(|it| it.write.iter().filter_map(|it| range_of(it).ok()).collect()))
    }

    pub fn require(
        &self,
        verb: &str,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<(), CliError> {
        let Some(writable) = &self.0 else { return Ok(()) };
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
}
