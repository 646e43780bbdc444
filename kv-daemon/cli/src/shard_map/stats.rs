//! `kv carp stats`: shows how much data each cluster holds, or its largest slots (groups of keys).
//! The command asks one node of each cluster.

use futures_util::future::join_all;
use serde_json::json;

use crate::args::StatsArgs;
use crate::cluster::get_json_from_any;
use crate::exit::{CliError, require_all_answers};
use crate::output::{self, Table};
use crate::session::Session;

pub async fn stats(session: &Session, args: &StatsArgs) -> Result<(), CliError> {
    let map = super::load_map(session, None).await?;
    let stats_path = format!("/carp/stats?top={}", args.top.max(1));
    let answers = join_all(map.members().iter().map(async |member| {
        let servers = super::server_urls(member);
        get_json_from_any(&session.client, &servers, &stats_path).await
    }))
    .await;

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
        let field_names = [
            "epoch",
            "slots_serving",
            "slots_importing",
            "slots_with_keys",
            "keys",
            "bytes",
            "forwarded",
            "misdirected",
        ];
        let stats = answer.as_ref().ok();
        let format_field =
            |name| stats.map_or_else(|| "-".to_owned(), |stats| output::field_text(&stats[name]));
        totals.add_row([member.id.to_string()].into_iter().chain(field_names.map(format_field)));
        for slot in stats.and_then(|stats| stats["top"].as_array()).into_iter().flatten() {
            let numbers = ["slot", "keys", "bytes"].map(|name| output::field_text(&slot[name]));
            largest_slots.add_row([member.id.to_string()].into_iter().chain(numbers));
        }
        if let Err(why) = answer {
            session.print_note(format!("{}: {why}", member.id));
        }
        reports.push(json!({ "name": member.id, "stats": stats, "error": answer.as_ref().err() }));
    }
    let shown_table = if 0 < args.top { &largest_slots } else { &totals };
    output::print_data(session.format, shown_table, &json!({ "clusters": reports }))?;
    require_all_answers(&answers)
}
