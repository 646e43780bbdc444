//! `kv mirror`: copies all keys to another cluster, then every change as it happens.
//!
//! A mirror runs alone (`one_way`) until it finds one in the opposite direction (`discovery`). From
//! then on the two are a `pair`. This file chooses between the two ways, and starts over whenever
//! something has happened to a cluster. See `docs/decisions/mirrors-keep-one-mark.md`.

mod admission;
mod changes;
mod cluster;
mod discovery;
mod former_values;
mod mark;
mod merge;
mod missed_deletes;
mod one_way;
mod origin;
mod pair;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use kv_client::transaction::Command;
use kv_client::{EventId, KEY_BYTES_MAX, Settings};
use tokio::time::sleep;

use self::admission::Admission;
pub use self::admission::has_mark;
use self::cluster::{Cluster, Remote, read};
use self::mark::{Mark, mark_key};
pub use self::mark::{has_mark_name, is_mark};
use self::merge::Hints;
use self::one_way::OneWay;
use self::origin::{GONE_BACK, record_key};
use self::pair::Pair;
use crate::args::{DestTlsArgs, MirrorArgs};
use crate::batch::write_if;
use crate::exit::CliError;
use crate::rights::quota;
use crate::session::{Session, read_given_tls};
use crate::terminal::print_message;
use crate::{confirm, suggest};

/// The pause before a failed request is repeated, and between two checks of the clusters.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RESTART_PAUSE: Duration = Duration::from_millis(100);
/// A batch is written when no event has come for this long.
const BATCH_PAUSE: Duration = Duration::from_millis(1);

/// Why a mirror cannot go on as it is.
#[derive(Debug)]
enum Stop {
    /// Look at both clusters again, and continue.
    Restart,
    /// Changes were missed: look at both clusters again, and compare all keys.
    Gap,
    /// A quota of the target has refused a write. Unless there is an order that fits, this is a `Restart`.
    Full,
    Fatal(CliError),
}

impl From<CliError> for Stop {
    fn from(error: CliError) -> Stop {
        Stop::Fatal(error)
    }
}

struct Mirror<'a> {
    session: &'a Session,
    source: Remote,
    target: Remote,
    prefix: Bytes,
    admission: Admission,
    one_way: OneWay,
    hints: Hints,
    is_paired: Cell<bool>,
    /// The id that the source had before it was replaced.
    former_source: Option<String>,
    /// The highest revision at which the source has been seen, or [`GONE_BACK`].
    source_revision: Cell<u64>,
}

pub async fn mirror(session: &Session, args: MirrorArgs) -> Result<(), CliError> {
    let mut settings = Settings::new(args.to);
    settings.timeout = session.client.settings().timeout;
    // The source's token is never used here, because the target could use that token to access the
    // source.
    settings.token = args.dest_token;
    settings.tls = read_given_tls(args.tls.files())?;
    let (prefix, target) = (session.bytes(&args.prefix)?, Remote::connect(settings, true).await?);
    target.require_one_store().await?;
    let source = Remote::connect(session.client.settings().clone(), false).await;
    let source =
        source.map_err(|error| with_ends_for_etcdctl(error, session, &target, &args.tls))?;
    let mut mirror = Mirror {
        session,
        prefix,
        target,
        source,
        admission: Admission {
            accepted: args.accept_source,
            deletes: args.delete,
            target_tls: args.tls,
        },
        one_way: OneWay { adopts_keys: args.delete, ..OneWay::default() },
        hints: Hints::default(),
        is_paired: Cell::new(false),
        former_source: None,
        source_revision: Cell::new(0),
    };
    mirror.source.includes_expiring = args.include_expiring;
    mirror.target.includes_expiring = args.include_expiring;
    mirror.check_clusters()?;
    if !args.yes {
        mirror.confirm_prefix().await?;
    }
    if !args.include_expiring {
        session.print_note("keys with a lease or a time to live are not mirrored");
    }
    quota::note_uncopied(session, &mirror.prefix).await;
    loop {
        let Err(stop) = mirror.run().await;
        match stop {
            Stop::Restart => {}
            Stop::Full => sleep(RETRY_PAUSE).await,
            Stop::Gap => mirror.hints.has_gap = true,
            Stop::Fatal(_) if have_changed(&mirror.source, &mirror.target).await => {}
            Stop::Fatal(error) => return Err(error),
        }
        sleep(RESTART_PAUSE).await;
        while let Err(stop) = mirror.reconnect().await {
            match stop {
                Stop::Fatal(error) if !have_changed(&mirror.source, &mirror.target).await => {
                    return Err(error);
                }
                _ => sleep(RETRY_PAUSE).await,
            }
        }
        mirror.check_clusters()?;
    }
}

/// Fills in the command that the client advises if the source is etcd.
fn with_ends_for_etcdctl(
    error: CliError,
    session: &Session,
    target: &Remote,
    tls: &DestTlsArgs,
) -> CliError {
    let ends = format!(
        "{}{}{}{}",
        suggest::flag("--endpoints", session.client.settings().servers[0].to_string()),
        suggest::tls_for_others(),
        tls.flags(["--dest-cacert", "--dest-cert", "--dest-key"]),
        suggest::flag("--", target.client.settings().servers[0].to_string()),
    );
    CliError::new(error.code, error.message.replace(" --endpoints ETCD_URL RAFT_KV_URL", &ends))
}

impl Mirror<'_> {
    fn check_clusters(&self) -> Result<(), CliError> {
        Err(CliError::usage(if self.source.id() == self.target.id() {
            "the source and the target are the same cluster"
        } else if self.source.is_sharded {
            "the source has several clusters: use kv export and import"
        } else if self.target.is_sharded && self.is_paired.get() {
            "the destination has several clusters now, so it can no longer be mirrored back"
        } else if KEY_BYTES_MAX < record_key(&self.prefix, self.source.id()).len() {
            "the prefix leaves no room for the key that records the source: choose a shorter one"
        } else {
            return Ok(());
        }))
    }

    /// Asks if the prefix ends within a name of the destination, unless the mirror only goes on where it has left off.
    async fn confirm_prefix(&self) -> Result<(), CliError> {
        let Mirror { source, target, prefix, .. } = self;
        let Some(danger) = confirm::longer_name(&target.client, prefix).await? else {
            return Ok(());
        };
        let is_harmless = !self.admission.deletes
            && (has_mark(&target.client, &record_key(prefix, source.id())).await?
                || has_mark(&target.client, &mark_key(prefix, source.id())).await?);
        confirm::require(is_harmless, &format!("in the destination, {danger}"))
    }

    async fn run(&mut self) -> Result<Infallible, Stop> {
        let Mirror {
            session,
            source,
            target,
            prefix,
            admission,
            one_way,
            hints,
            is_paired,
            source_revision,
            ..
        } = self;
        let note = &|text| session.print_note(text);
        let warn = &|text: String| print_message(&text);
        let ends = &Pair { source, target, prefix, is_paired, note, warn };
        let can_pair = !target.is_sharded;
        let revision = source.execute(Command::default()).await?.revision;
        discovery::announce(ends).await.map_err(|error| target.stop(error))?;
        if can_pair {
            discovery::check_overlap(ends).await?;
        }
        let runs_as_pair = can_pair && should_pair(ends).await?;
        if let Some(former) = self.former_source.as_ref().filter(|_| !runs_as_pair) {
            return Err(admission.refusal(ends, former).into());
        }
        if runs_as_pair && admission.deletes {
            session.print_note("--delete has no effect while the clusters mirror each other");
        }
        let has_gone_back = |revision: u64| {
            let is_lower = revision < source_revision.get() && !runs_as_pair;
            source_revision.set(if is_lower { GONE_BACK } else { revision });
            is_lower
        };
        if has_gone_back(revision) {
            return Err(admission.refuse_rollback(ends, prefix).await);
        }
        let supervise = async {
            loop {
                sleep(RETRY_PAUSE).await;
                if have_changed(source, target).await
                    || (runs_as_pair && !should_pair(ends).await?)
                {
                    return Err(Stop::Restart);
                }
                if !runs_as_pair
                    && let Ok(result) = source.client.transaction(&Command::default()).await
                    && has_gone_back(result.revision)
                {
                    // The copying has to end before the refusal waits for the target.
                    return Err(Stop::Restart);
                }
            }
        };
        let copy = async {
            if runs_as_pair {
                // From now on, the mark names the source.
                let then = vec![write_if(Vec::new(), record_key(prefix, source.id()), None)];
                target.execute(Command { then, ..Command::default() }).await?;
                return ends.run(hints).await;
            }
            let admitted = match admission.admit(ends, revision).await {
                Err(_) if can_pair && should_pair(ends).await? => return Err(Stop::Restart),
                result => result?,
            };
            if let Some(admitted) = admitted {
                one_way.record_source(ends, admitted).await?;
            }
            one_way.run(session, ends, hints, revision).await
        };
        tokio::select! {
            stop = copy => stop,
            stop = supervise => stop,
            stop = discovery::stay_announced(ends) => stop,
            stop = discovery::refuse_overlap(ends), if can_pair => stop,
            stop = discovery::refuse_ring(ends, revision), if can_pair => stop,
        }
    }

    async fn reconnect(&mut self) -> Result<(), Stop> {
        let source_id = self.source.id().to_owned();
        if self.source.reconnect().await? {
            self.session.print_note("the source is another cluster now");
            (self.hints, self.former_source) = (Hints::default(), Some(source_id));
        }
        if self.target.reconnect().await? {
            self.session.print_note("the destination is another cluster now");
            self.hints = Hints { is_target_replaced: true, ..Hints::default() };
            (self.one_way.adopts_keys, self.one_way.target_map) = (self.admission.deletes, None);
        }
        Ok(())
    }
}

async fn have_changed(source: &Remote, target: &Remote) -> bool {
    source.has_changed().await || target.has_changed().await
}

/// Whether the mirror has a partner, or expects one. If an expected partner has ended without an
/// answer, this takes the mark back.
async fn should_pair(ends: &Pair<'_, Remote>) -> Result<bool, Stop> {
    if ends.is_paired.get() {
        return Ok(true);
    }
    let (other, _) = read(ends.source, ends.other_key()).await?;
    let (own, _) = read(ends.target, ends.own_key()).await?;
    let [own, other] = [own, other].map(|it| it.as_ref().and_then(Mark::from_record));
    if other.is_some() || own.as_ref().is_some_and(|own| own.next != EventId::default()) {
        ends.is_paired.set(true);
    }
    let has_partner = discovery::has_partner(ends, ends.prefix);
    if ends.is_paired.get() || has_partner.await.map_err(|error| ends.source.stop(error))? {
        return Ok(true);
    }
    if own.is_some() {
        let then = vec![write_if(Vec::new(), ends.own_key(), None)];
        ends.target.execute(Command { then, ..Command::default() }).await?;
    }
    Ok(false)
}
