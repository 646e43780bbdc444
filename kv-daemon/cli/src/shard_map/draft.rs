//! `kv carp draft`: hashes, routes and tables as defined by the 1998 Internet-Draft of CARP (Cache
//! Array Routing Protocol), for comparison. Needs no server. This store does not use the draft's
//! algorithm to place its keys; `docs/decisions/slots-instead-of-the-carp-draft.md` says why.

use std::io::Write;

use carp::draft::{self, MembershipTable, ProxyArray, TableMember};
use serde_json::{Value, json};

use crate::args::{DraftCommand, WeightSpec};
use crate::exit::CliError;
use crate::output::{self, Table, escaped};
use crate::session::Session;

/// How many seconds a client may cache the membership table, the draft's text format for a list of
/// members.
const TABLE_TTL_S: u32 = 600;

pub fn run(session: &Session, command: DraftCommand) -> Result<(), CliError> {
    match command {
        DraftCommand::Hash { keys, members } => print_hashes(session, &keys, &members),
        DraftCommand::Route { keys, members } => print_routes(session, &keys, &members),
        DraftCommand::Table { members, name } => print_membership_table(&members, &name),
    }
}

fn print_hashes(session: &Session, keys: &[String], members: &[String]) -> Result<(), CliError> {
    let mut table = Table::new(&["key", ">key hash", "member", ">member hash", ">combined"]);
    let mut hashes = Vec::new();
    let hex = |hash: u32| format!("{hash:08x}");
    for key in keys {
        let key_hash = draft::key_hash(key.as_bytes());
        let escaped_key = escaped(key.as_bytes());
        if members.is_empty() {
            hashes.push(json!({ "key": key, "key_hash": hex(key_hash) }));
            table.add_row([
                escaped_key,
                hex(key_hash),
                String::new(),
                String::new(),
                String::new(),
            ]);
            continue;
        }
        for member in members {
            let member_hash = draft::member_hash(member);
            let combined = draft::combined_hash(key_hash, member_hash);
            hashes.push(json!({
                "key": key, "key_hash": hex(key_hash), "member": member,
                "member_hash": hex(member_hash), "combined": hex(combined),
            }));
            let (member, escaped_key) = (member.clone(), escaped_key.clone());
            table.add_row([escaped_key, hex(key_hash), member, hex(member_hash), hex(combined)]);
        }
    }
    output::print_data(session.format, &table, &json!({ "hashes": hashes }))?;
    Ok(())
}

fn print_routes(
    session: &Session,
    keys: &[String],
    members: &[WeightSpec],
) -> Result<(), CliError> {
    let load_factors: Vec<(&str, u32)> =
        members.iter().map(|member| (member.name.as_str(), member.weight)).collect();
    let proxy_array =
        ProxyArray::new(&load_factors).map_err(|error| CliError::usage(error.to_string()))?;
    let mut table = Table::new(&["key", ">rank", "member", ">multiplier", ">score"]);
    let mut routes = Vec::new();
    for key in keys {
        let key_hash = draft::key_hash(key.as_bytes());
        let ranked_members: Vec<Value> = proxy_array
            .rank(key.as_bytes())
            .into_iter()
            .zip(1..)
            .map(|(member, rank)| {
                let score = member.score(key_hash);
                table.add_row([
                    escaped(key.as_bytes()),
                    rank.to_string(),
                    member.name.clone(),
                    format!("{:.6}", member.multiplier),
                    format!("{:.0}", score.floor()),
                ]);
                json!({ "member": member.name, "multiplier": member.multiplier, "score": score })
            })
            .collect();
        routes.push(json!({ "key": key, "members": ranked_members }));
    }
    output::print_data(session.format, &table, &json!({ "routes": routes }))?;
    Ok(())
}

fn print_membership_table(members: &[WeightSpec], array_name: &str) -> Result<(), CliError> {
    let mut table_members = Vec::new();
    for WeightSpec { name, weight } in members {
        let format_error = || CliError::usage(format!("--member {name}: use the form HOST:PORT"));
        let (host, port) = name.rsplit_once(':').ok_or_else(format_error)?;
        table_members.push(TableMember {
            name: name.clone(),
            address: host.to_owned(),
            port: port.parse().map_err(|_| format_error())?,
            table_url: format!("http://{name}/carp.txt"),
            agent: concat!("kv/", env!("CARGO_PKG_VERSION")).to_owned(),
            state_time_s: 0,
            is_up: true,
            load_factor: *weight,
            cache_mb: 0,
        });
    }
    let table = MembershipTable {
        is_enabled: true,
        config_id: 1,
        array_name: array_name.to_owned(),
        list_ttl_s: TABLE_TTL_S,
        members: table_members,
    };
    let to_usage_error = |error: draft::TableError| CliError::usage(error.to_string());
    let mut out = output::stdout();
    out.write_all(table.to_text().map_err(to_usage_error)?.as_bytes())?;
    out.flush()?;
    Ok(())
}
