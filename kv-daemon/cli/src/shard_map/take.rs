//! The commands that give clusters another map without a move. They ask only the first server, since
//! others may belong to other clusters.

use kv_api::json::map_changes::{AdoptMapRequest, AttachRequest};
use kv_client::internal::take_map;

use crate::args::{AttachArgs, MemberSpec};
use crate::exit::CliError;
use crate::output::count_with_noun;
use crate::session::Session;

/// `kv carp attach`.
pub async fn attach(session: &Session, args: &AttachArgs) -> Result<(), CliError> {
    let mut request = AttachRequest {
        forget: args
            .forget
            .iter()
            .map(|it| super::parse_cluster_name(it))
            .collect::<Result<_, _>>()?,
        accept_data_loss: args.accept_data_loss,
        new_store: args.new_store,
        ..AttachRequest::default()
    };
    for MemberSpec { name, urls } in &args.clusters {
        let listed = request.clusters.entry(super::parse_cluster_name(name)?).or_default();
        for url in urls {
            listed.push(super::url_for_map(session, url)?);
        }
    }
    let server = &session.client.settings().servers[0];
    let attached = kv_client::internal::attach(&session.client, server, &request)
        .await
        .map_err(super::change::with_rerun_advice)?;
    session.print_note(format!("all members have the shard map of epoch {}", attached.map.epoch));
    if 0 < attached.lost_slots {
        let slots = count_with_noun(attached.lost_slots, "slot");
        session.print_note(format!("the keys of {slots} are lost"));
    }
    Ok(())
}

/// `kv carp adopt`.
pub async fn adopt(session: &Session, from: &str, accept_data_loss: bool) -> Result<(), CliError> {
    let server = &session.client.settings().servers[0];
    let request = AdoptMapRequest { from: super::parse_cluster_name(from)?, accept_data_loss };
    let taken = take_map(&session.client, server, &request).await?;
    session.print_note(format!(
        "the shard map of epoch {} is that of {from} and of the cluster of {server}",
        taken.map.epoch
    ));
    if let Some(count) = taken.dropped_keys {
        let keys = count_with_noun(count, "key");
        session.print_note(format!("it drops {keys} of slots that have left it"));
    }
    if accept_data_loss && taken.map.changed {
        session.print_note("other clusters that take this map drop such keys too; see kv carp stats and kv carp check");
    }
    Ok(())
}
