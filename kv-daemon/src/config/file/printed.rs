//! Makes the output of `--print-config` a valid input of `--config-path`. That output has the fields
//! of `GET /config`, which names some settings differently than the flags do, and hides paths.

use clap::ArgMatches;
use kv_api::text::{at_line, bare_address, parse_bool, without_secrets};
use raft_core::internal::bootstrap::address::split_address;
use serde_json::Value;

use super::formats::Setting;
use crate::config::Flags;

/// Fields that only say whether a protection is on, each with the flag that turns it on.
pub const PROTECTIONS: [(&str, &str); 4] = [
    ("client_tls", "tls-cert"),
    ("peer_tls", "peer-cert"),
    ("tokens", "auth-file"),
    ("encrypted", "encryption-key-file"),
];

/// Adds the flags that have a value and that `settings` lacks.
pub fn complete(mut settings: Value, matches: &ArgMatches) -> Value {
    for flag in Flags::grouped_command().get_arguments() {
        let name = flag.get_id().as_str();
        let is_covered = match name {
            "check" | "print_config" | "no_ui" | "max_value_size" => true,
            "http_port" => !matches.contains_id("bind_address"),
            _ => settings.get(name).or(settings.get(format!("{name}_ms"))).is_some(),
        };
        let Some(values) = matches.get_raw(name).filter(|_| !is_covered) else { continue };
        settings[name] = match flag.get_action().takes_values() {
            true => values
                .map(|it| without_secrets(&it.to_string_lossy()))
                .collect::<Vec<_>>()
                .join(",")
                .into(),
            false => matches.get_flag(name).into(),
        };
    }
    settings
}

/// Translates the printed fields among these settings to flags.
pub fn translate(mut settings: Vec<Setting>) -> Result<Vec<Setting>, String> {
    let bind_address =
        settings.iter().find(|it| it.name == "bind_address").and_then(|it| it.value.clone());
    if let Some((host, port)) = bind_address.as_deref().map(bare_address).and_then(split_address) {
        let implied = [("host", Some(host.to_owned())), ("port", Some(port.to_string()))];
        settings.retain(|it| !implied.contains(&(&it.name, it.value.clone())));
    }
    for Setting { line, name, value } in &mut settings {
        match (name.as_str(), value) {
            ("value_bytes_max", _) => *name = "max_value_size".to_owned(),
            ("ui", Some(value)) => {
                let is_on =
                    parse_bool(value).map_err(|why| at_line(*line, format!("`ui` {why}")))?;
                (*name, *value) = ("no_ui".to_owned(), (!is_on).to_string());
            }
            (_, value) if name.ends_with("_ms") => {
                name.truncate(name.len() - "_ms".len());
                *value = value.take().map(|it| it + "ms");
            }
            _ => {}
        }
    }
    Ok(settings)
}
