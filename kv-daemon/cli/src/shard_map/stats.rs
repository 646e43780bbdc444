//! `kv carp stats`: shows how much data each cluster holds, or its largest slots (groups of keys).
//! The command asks one node of each cluster.

use futures_util::future::join_all;
use kv_api::json::map_reports::ClusterStats;
use serde_json::json;

use crate::args::StatsArgs;
use crate::exit::{CliError, require_all_answers};
use crate::output::{self, Table, field_text};
use crate::session::Session;
use crate::survey::Cluster;

pub async fn stats(session: &Session, args: &StatsArgs) -> Result<(), CliError> {
    let map = super::load_map(session, None).await?;
    let stats_path = format!("/carp/stats?top={}", args.top.max(1));
    let fetch = async |cluster: &Cluster| {
        cluster.get_json::<ClusterStats>(session, &stats_path, |it| Some(it.cluster.as_str())).await
    };
    let answers = join_all(Cluster::all_of(session, &map).iter().map(fetch)).await;

    // A leading `>` aligns the column to the right.
    let mut totals = Table::new(&[
        "cluster",
        ">epoch",
        ">slots serving",
        ">importing",
        ">with keys",
        ">keys",
        ">bytes",
        ">forwarded",
        ">misdirected",
    ]);
    let mut largest_slots = Table::new(&["cluster", ">slot", ">keys", ">bytes"]);
    let mut reports = Vec::new();
    for (member, answer) in map.members().iter().zip(&answers) {
        let stats = answer.as_ref().ok();
        totals.add_row([
            member.id.to_string(),
            field_text(stats.map(|it| it.epoch)),
            field_text(stats.map(|it| it.slots_serving)),
            field_text(stats.map(|it| it.slots_importing)),
            field_text(stats.map(|it| it.slots_with_keys)),
            field_text(stats.map(|it| it.keys)),
            field_text(stats.map(|it| it.bytes)),
            field_text(stats.map(|it| it.forwarded)),
            field_text(stats.map(|it| it.misdirected)),
        ]);
        for slot in stats.iter().flat_map(|stats| &stats.top) {
            let numbers = [slot.slot as u64, slot.keys, slot.bytes].map(field_text);
            largest_slots.add_row([member.id.to_string()].into_iter().chain(numbers));
        }
        if let Err(why) = answer {
            session.print_warning(format!("{}: {why}", member.id));
        }
        reports.push(json!({ "name": member.id, "stats": stats, "error": answer.as_ref().err() }));
    }
    let shown_table = if 0 < args.top { &largest_slots } else { &totals };
    output::print_data(session.format, shown_table, &json!({ "clusters": reports }))?;
    require_all_answers(&answers)
}
