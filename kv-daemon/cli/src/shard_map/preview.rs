//! The dry run that precedes each change of the shard map: shows what would move, and asks whether
//! to go on. The shard map assigns slots (groups of keys) to members (clusters).

use std::io::Write as _;

use carp::ShardMap;
use kv_api::json::blocking_leases::{BlockingLease, MovingKeys};
use kv_api::json::shard_map::{PlannedChange, PlannedMove};
use kv_client::internal::blocking_leases;

use crate::args::Format;
use crate::exit::CliError;
use crate::output::{self, Table, count_with_noun, format_bytes};
use crate::session::Session;

const SEVERAL_CLUSTERS_WARNING: &str = "warning: with several clusters, the keys of a transaction or \
    a lease need the same {tag}, and a revision alone no longer names a state of all keys: a program that \
    lists and watches a prefix by HTTP needs the `position` of the list (docs/http-api.md). Clients of \
    etcd's API can then no longer watch a prefix without a tag, and read or delete one only with the \
    metadata `scatter: true`. Their leases and locks work only at a node of the key's cluster, or with the \
    metadata `lease-key`. Kubernetes cannot work that way (docs/etcd.md)";

/// What a change would do.
pub struct Preview {
    pub plan: PlannedChange,
    /// `None` unless all clusters have counted their keys.
    pub moving: Option<Vec<MovingKeys>>,
    pub warnings: Vec<String>,
    /// Whether the servers choose the next epoch.
    pub begins_term: bool,
}

impl Preview {
    pub fn new(plan: PlannedChange, warnings: Vec<String>) -> Preview {
        Preview { plan, moving: None, warnings, begins_term: false }
    }

    /// Also finds what the change takes from clients, which leases would hold it up, and how much it moves.
    pub async fn fetch(
        session: &Session,
        plan: PlannedChange,
        map_after: Option<&ShardMap>,
    ) -> Preview {
        let owner_count = plan.members.iter().filter(|it| it.slots_before != 0).count();
        let adds_owner = plan.members.iter().any(|it| it.slots_before == 0 && it.slots_after != 0);
        let mut warnings = Vec::from_iter(
            (owner_count <= 1 && adds_owner).then(|| SEVERAL_CLUSTERS_WARNING.to_owned()),
        );
        let Some(map) = map_after.filter(|_| plan.moved != 0) else {
            return Preview::new(plan, warnings);
        };
        let found = match blocking_leases(&session.client, map).await {
            Ok(found) => found,
            Err(error) => {
                warnings.push(format!("the leases were not checked: {error}"));
                return Preview::new(plan, warnings);
            }
        };
        warnings.extend(found.leases.iter().map(|BlockingLease { cluster, id, key }| {
            format!(
                "warning: lease {id} in {cluster} has keys that cannot move together, such as `{key}`; \
                 their slots stay until it ends or is revoked"
            )
        }));
        if found.more != 0 {
            warnings.push(format!("warning: so do the slots of {} more leases", found.more));
        }
        warnings.extend(
            found.unchecked.iter().map(|it| format!("the leases of {it} were not checked")),
        );
        Preview { plan, moving: found.moving, warnings, begins_term: false }
    }

    /// Prints the members before and after a change. The table format also lists the moves.
    pub fn show(&self, session: &Session) -> Result<(), CliError> {
        let (plan, moving, mut out) = (&self.plan, self.moving.as_deref(), output::stdout());
        member_table(plan).write_as(session.format, &mut out)?;
        if session.format == Format::Table && plan.moved != 0 {
            writeln!(out)?;
            move_table(&plan.moves, moving).write_as(session.format, &mut out)?;
        }
        out.flush()?;
        let epoch = plan.epoch.map_or("none".to_owned(), |epoch| epoch.to_string());
        let epochs = match self.begins_term {
            true => "a new term would begin".to_owned(),
            false => format!("epoch {epoch} would become {}", plan.epoch_after),
        };
        session.print_note(format!(
            "{} of {} slots move ({:.2}%); {epochs}",
            plan.moved,
            plan.slots,
            100.0 * plan.moved as f64 / plan.slots as f64,
        ));
        if let Some((keys, bytes)) = moving.map(|it| totals(it.iter())) {
            session.print_note(format!(
                "they have {} and {}",
                count_with_noun(keys, "key"),
                format_bytes(bytes as f64)
            ));
        }
        Ok(())
    }
}

fn totals<'a>(moving: impl Iterator<Item = &'a MovingKeys>) -> (u64, u64) {
    moving.fold((0, 0), |(keys, bytes), it| {
        (it.keys.saturating_add(keys), it.bytes.saturating_add(bytes))
    })
}

/// A table with the source, the destination and the number of slots of each move, and its data if that
/// was counted.
pub fn move_table(moves: &[PlannedMove], moving: Option<&[MovingKeys]>) -> Table {
    // A leading `>` aligns a column to the right.
    let headings = ["from", "to", ">slots", ">keys", ">bytes"];
    let mut table = Table::new(&headings[..if moving.is_some() { 5 } else { 3 }]);
    for PlannedMove { from, to, slots, .. } in moves {
        let data =
            moving.map(|all| totals(all.iter().filter(|it| it.from == *from && it.to == *to)));
        let data = data
            .into_iter()
            .flat_map(|(keys, bytes)| [keys.to_string(), format_bytes(bytes as f64)]);
        table
            .add_row([from.to_string(), to.to_string(), slots.to_string()].into_iter().chain(data));
    }
    table
}

fn member_table(plan: &PlannedChange) -> Table {
    let mut table =
        Table::new(&["member", ">weight", "state", ">slots before", ">slots after", ">change"]);
    for member in &plan.members {
        let change = member.slots_after as i64 - member.slots_before as i64;
        table.add_row([
            member.id.to_string(),
            member.weight.to_string(),
            member.state.clone(),
            member.slots_before.to_string(),
            member.slots_after.to_string(),
            if change == 0 { "0".to_owned() } else { format!("{change:+}") },
        ]);
    }
    table
}
