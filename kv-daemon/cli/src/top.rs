//! `kv top`: the heaviest clients of the last minute, over all nodes.

use kv_api::json::top::TopReport;
use kv_client::internal::rights::read;

use crate::args::Format;
use crate::exit::{CliError, UNHEALTHY};
use crate::output::{self, Table, escaped};
use crate::session::Session;

pub async fn top(session: &Session, limit: usize) -> Result<(), CliError> {
    let mut report: TopReport = read(&session.client, "/top").await?;
    report.truncate(limit);
    let size = |bytes: u64| match session.format {
        Format::Table => output::format_bytes(bytes as f64),
        _ => bytes.to_string(),
    };
    let mut table = Table::new(&[">requests", ">in", ">out", ">streams", ">refusals", "client"]);
    let listed = report.clients.iter().map(|it| (format!("{} {}", it.kind, it.name), it.load));
    let others = (0 < report.others.weight()).then(|| ("others".to_owned(), report.others));
    for (name, load) in listed.chain(others) {
        let [requests, streams, refusals] =
            [load.requests, load.streams, load.refusals].map(|it| it.to_string());
        let name = escaped(name.as_bytes());
        table.add_row([
            requests,
            size(load.bytes_in),
            size(load.bytes_out),
            streams,
            refusals,
            name,
        ]);
    }
    output::print_data(session.format, &table, &report)?;
    if report.missing.is_empty() {
        return Ok(());
    }
    Err(CliError::new(UNHEALTHY, format!("the table is incomplete: {}", report.missing.join("; "))))
}
