//! `kv carp route`: shows which cluster owns a key. Each key belongs to a slot (a group of keys),
//! and rendezvous hashing ranks the members of the shard map (the clusters) for each slot. The
//! command also shows that ranking.

use serde_json::json;

use crate::args::RouteArgs;
use crate::exit::CliError;
use crate::output::{self, Table, escaped};
use crate::session::Session;

/// How many members of the ranking to show. The owner nearly always ranks first, but a slot goes to
/// a lower-ranked member if the first-ranked member already has its full share of slots.
const SHOWN_MEMBERS_MAX: usize = 5;

pub async fn route(session: &Session, args: &RouteArgs) -> Result<(), CliError> {
    let map = super::load_map(session, args.map.path.as_deref()).await?;
    // A leading `>` aligns a column to the right.
    let mut table = Table::new(&["key", ">slot", "owner", ">slot epoch", "urls", "ranking"]);
    let mut routes = Vec::new();
    for key in &args.keys {
        let route = map.route(key.as_bytes());
        let ranking: Vec<&str> = map
            .rank(route.slot, SHOWN_MEMBERS_MAX)
            .iter()
            .map(|member| member.id.as_str())
            .collect();
        routes.push(json!({
            "key": key, "slot": route.slot, "owner": route.member.id, "slot_epoch": route.slot_epoch,
            "epoch": route.epoch, "urls": route.member.urls, "rank": ranking,
        }));
        table.add_row([
            escaped(key.as_bytes()),
            route.slot.to_string(),
            route.member.id.to_string(),
            route.slot_epoch.to_string(),
            route.member.urls.join(","),
            ranking.join(" > "),
        ]);
    }
    output::print_data(session.format, &table, &json!({ "routes": routes }))?;
    Ok(())
}
