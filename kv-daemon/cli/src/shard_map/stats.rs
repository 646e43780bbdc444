//! `kv carp stats`: shows how much data each cluster holds, or its largest slots. Asks one node of
//! each cluster.

use futures_util::future::join_all;
use serde_json::json;

use crate::args::StatsArgs;
use crate::cluster::{ask_until_success, get_json};
use crate::exit::{CliError, require_all_answers};
use crate::output::{self, Table};
use crate::session::Session;

pub async fn stats(session: &Session, args: &StatsArgs) -> Result<(), CliError> {
    let map = super::load(session, None).await?;
    let target = format!("/carp/stats?top={}", args.top.max(1));
    let answers = join_all(map.members().iter().map(async |member| {
        let servers = super::servers(member);
        ask_until_success(&servers, async |server| get_json(&session.client, server, &target).await)
            .await
    }))
    .await;

    let mut table = Table::new(&[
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
        let fields = [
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
        let field =
            |name| stats.map_or_else(|| "-".to_owned(), |stats| output::field(&stats[name]));
        table.row([member.id.to_string()].into_iter().chain(fields.map(field)));
        for slot in stats.and_then(|stats| stats["top"].as_array()).into_iter().flatten() {
            let numbers = ["slot", "keys", "bytes"].map(|name| output::field(&slot[name]));
            largest_slots.row([member.id.to_string()].into_iter().chain(numbers));
        }
        if let Err(why) = answer {
            session.note(format!("{}: {why}", member.id));
        }
        reports.push(json!({ "name": member.id, "stats": stats, "error": answer.as_ref().err() }));
    }
    let shown = if 0 < args.top { &largest_slots } else { &table };
    output::print_data(session.format, shown, &json!({ "clusters": reports }))?;
    require_all_answers(&answers)
}
