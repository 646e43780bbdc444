//! Recognizes the format of a file from its first lines, and from its name where they leave it open.

use kv_api::text::json::Fields;
use kv_api::text::{self, env};
use kv_proto::snapshot::is_snapshot;
use kv_service::backup::is_backup;

use super::remarks::Remarks;
use super::{json, lines, table};
use crate::args::ImportFormat;
use crate::export::marks::Mark;

/// Refuses a binary file that has no keys for us, by its first bytes as they are stored.
pub fn refuse_binary(head: &[u8]) -> Result<(), String> {
    let restore = "start a new cluster from it with kv-daemon --restore FILE (docs/backups.md), \
        and use kv export there if you need only some keys";
    Err(match head {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            "this is a workbook or an archive; save the sheet as CSV, or unpack it".to_owned()
        }
        _ if is_backup(head) => {
            "this is a backup; kv export PREFIX --backup FILE prints its keys, and kv-daemon \
             --restore FILE starts a new cluster from it (docs/backups.md)"
                .to_owned()
        }
        _ if is_snapshot(head) => format!("this is a snapshot of etcd; {restore}"),
        _ if head.starts_with(b"SQLite format 3\0") => unread("a database of SQLite"),
        [b'R', b'E', b'D', b'I', b'S', b'0', b'0', ..] if head.contains(&0xfa) => {
            unread("a dump of Redis")
        }
        _ => return Ok(()),
    })
}

fn unread(format: &str) -> String {
    format!("this looks like {format}, which `kv import` does not read; convert it to JSON or CSV")
}

/// The name of a text format that we do not read, if its first line or its extension shows one.
fn foreign_format(first: &str, extension: &str) -> Option<&'static str> {
    let is_name = |text: &str| {
        text.starts_with(char::is_alphabetic)
            && !text.contains([',', ';', '=', '"', ':'])
            && !["true", "false", "null"].contains(&text)
    };
    let (first, before_colon) = (first.trim(), first.split_once(':'));
    let section = first.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    Some(match extension {
        _ if section.is_some_and(|it| is_name(it.trim_matches(['[', ']']))) => "TOML or INI",
        _ if first.starts_with(['{', '[', '/']) => return None,
        _ if first.starts_with('<') => "XML or HTML",
        "yaml" | "yml" => "YAML",
        "toml" | "ini" => "TOML or INI",
        _ if first == "---" || first.starts_with("- ") || first.starts_with("%YAML") => "YAML",
        _ if before_colon.is_some_and(|(name, rest)| {
            is_name(name) && (rest.is_empty() || rest.starts_with(' '))
        }) =>
        {
            "YAML"
        }
        _ => return None,
    })
}

pub fn is_named_env(path: &str) -> bool {
    path.to_ascii_lowercase().ends_with(".env")
        || path.rsplit('/').next().is_some_and(|it| it.starts_with(".env."))
}

pub fn format(
    name: &str,
    head: &[u8],
    is_utf16: bool,
    remarks: &Remarks,
) -> Result<ImportFormat, String> {
    let head = String::from_utf8_lossy(head);
    text::refuse_code_fence(&head)?;
    let mut rows = head.split(['\n', '\r']).filter(|it| !lines::is_comment(it.as_bytes()));
    let Some(first) = rows.next().filter(|it| Mark::parse(it.as_bytes()).is_none()) else {
        return Ok(ImportFormat::Lines);
    };
    let extension = name.rsplit_once('.').unwrap_or_default().1.to_ascii_lowercase();
    let before_tab = first.split_once('\t').map(|it| it.0);
    let is_assignment = env::split_assignment(first).is_some();

    if extension == "properties" && !first.starts_with(['<', '{']) {
        return Ok(ImportFormat::Properties);
    }
    if json::is_item(first) {
        if rows.next().is_none() {
            json::check_single_item(&Fields::parse(first)?, remarks);
        }
        return Ok(ImportFormat::Lines);
    }
    let is_bracketed = first.trim_start().starts_with(['{', '[']) || first.starts_with("/*");
    let is_table = before_tab.is_some() || extension == "csv";
    if let Some(format) = foreign_format(first, &extension)
        && !(is_table || is_assignment || table::separator_of_header(&head).is_some())
    {
        return Err(unread(format));
    }
    if lines::is_json(first.as_bytes())
        || (is_bracketed && before_tab.is_none() && extension != "csv")
    {
        return Ok(ImportFormat::Json);
    }
    if is_named_env(name) && (is_assignment || before_tab.is_none() || first.starts_with('#')) {
        return Ok(ImportFormat::Env);
    }
    if table::declared_separator(&head).is_some()
        || (extension == "csv" && before_tab.is_none_or(|it| it.contains([',', ';'])))
    {
        return Ok(ImportFormat::Csv);
    }
    if before_tab.is_none() {
        return match first.split_whitespace().collect::<Vec<_>>()[..] {
            ["key", .., "revision", "version"] => {
                Err("the table of `kv list` shortens values; use `kv export` or --format json"
                    .to_owned())
            }
            _ if is_assignment => Ok(ImportFormat::Env),
            _ if table::separator_of_header(&head).is_some() => Ok(ImportFormat::Csv),
            _ => Ok(ImportFormat::Lines),
        };
    }

    // Lines with tabs are taken as they stand, unless they clearly come from a spreadsheet.
    if table::Columns::of(first.split('\t')).is_some() && rows.next().is_some() {
        remarks.note(0, "the first row is taken as a header; --from lines stores it too");
        return Ok(ImportFormat::Tsv);
    }
    let quoted_cells =
        || head.split(['\t', '\n', '\r']).filter(|it| it.contains('"')).map(table::inside_quotes);
    if quoted_cells().all(|it| it.is_some()) && quoted_cells().flatten().any(|it| it.contains('"'))
    {
        remarks.doubt(
            0,
            "the quotes are taken as a spreadsheet's (--from tsv); --from lines keeps them",
        );
        return Ok(ImportFormat::Tsv);
    }
    // Spreadsheets write UTF-16, but so does PowerShell for `kv list > file`.
    if is_utf16 && head.contains("\t\"") && !head.contains('\\') {
        return Ok(ImportFormat::Tsv);
    }
    Ok(ImportFormat::Lines)
}
