//! `cargo benchmark`: starts clusters of raft-kv and of etcd on this machine, measures them in turn,
//! and prints the tables of `docs/performance.md`, which also explains the method.
//!
//! Each file in `parts/` makes one section. The parts share `cluster` (processes), [`hosts`]
//! (network namespaces), `load` (clients) and `report` (Markdown). Whatever is started is stopped
//! when its value is dropped. Everything runs on one thread, so [`run`] needs a current-thread
//! runtime.

mod cluster;
pub mod delay;
pub mod hosts;
mod kv_bench;
mod load;
mod machine;
mod options;
mod parts;
mod programs;
mod report;
mod sockets;
mod threads;
mod tls;

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use clap::ValueEnum;
use kv_test_support::process::raise_open_file_limit;
use tempfile::TempDir;

use crate::cluster::System;
pub use crate::options::Options;
use crate::options::{Part, Sizes, ValueRows};
use crate::programs::Programs;
use crate::report::Page;

/// The errors are messages for people.
pub type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

/// What all parts of a run share.
struct Run {
    programs: Programs,
    sizes: Sizes,
    /// What the part `values` measures; everything if this is empty.
    value_rows: Vec<ValueRows>,
    /// Each cluster has its directory in this one.
    data_dir: TempDir,
    /// Where to write the charts of a move, if they are wanted.
    charts_dir: Option<PathBuf>,
}

impl Run {
    /// `systems`, without etcd if it is not installed.
    fn installed(&self, systems: &[System]) -> Vec<System> {
        let has_etcd = self.programs.etcd.is_some();
        systems.iter().copied().filter(|it| has_etcd || *it == System::RaftKv).collect()
    }
}

/// Runs the selected parts. Writes Markdown to `out`, and progress to stderr.
///
/// # Errors
/// If the run cannot begin, or if a part has failed. A failed part does not stop the others.
pub async fn run(options: &Options, out: &mut impl Write) -> Result {
    let is_selected = |part: &&Part| options.parts.is_empty() || options.parts.contains(part);
    let parts: Vec<Part> = Part::value_variants().iter().filter(is_selected).copied().collect();
    let mut page = options.update.as_deref().map(Page::open).transpose()?;
    let programs = Programs::find_or_build(options).await?;
    let data_dir = create_data_dir(options)?;
    // If this fails, the limit stays as it is.
    let _ = raise_open_file_limit();

    let setup = describe_setup(options, &programs, data_dir.path());
    if let Some(page) = &mut page {
        // One description stands for all tables of the page, so they must not come from two setups.
        if parts.len() < Part::value_variants().len() && page.section("setup")? != setup {
            let why = "the page was measured with other programs, sizes or hardware";
            return Err(format!("{why}, so --update needs all parts: name none").into());
        }
        page.replace("setup", &setup)?;
        for part in &parts {
            page.section(part.name())?;
        }
    }
    writeln!(out, "{setup}")?;

    let run = Run {
        programs,
        sizes: options.sizes(),
        value_rows: options.rows.clone(),
        data_dir,
        charts_dir: options.update.clone(),
    };
    let mut failed_parts = Vec::new();
    for part in parts {
        let (name, started_at) = (part.name(), Instant::now());
        note(format_args!("measuring {name}"));
        let section = parts::measure(part, &run).await.unwrap_or_else(|error| {
            note(format_args!("{name} has failed: {error}"));
            failed_parts.push(name);
            "**Not measured: this part has failed.**".to_owned()
        });
        note(format_args!("{name} took {} s", started_at.elapsed().as_secs()));
        writeln!(out, "\n## {name}\n\n{section}")?;
        if let Some(page) = &mut page {
            page.replace(name, &section)?;
        }
    }
    page.map(Page::save).transpose()?;
    match failed_parts.is_empty() {
        true => Ok(()),
        false => Err(format!("these parts have failed: {}", failed_parts.join(", ")).into()),
    }
}

/// The default is not the system's temporary directory, which is often in memory.
fn create_data_dir(options: &Options) -> Result<TempDir> {
    let parent = options.data_dir.clone().unwrap_or_else(|| workspace_root().join("target"));
    let created = fs::create_dir_all(&parent)
        .and_then(|()| fs::canonicalize(&parent))
        .and_then(|parent| TempDir::with_prefix_in("benchmark-", parent));
    let explain = |error| format!("cannot write to {}: {error}; use --data-dir", parent.display());
    Ok(created.map_err(explain)?)
}

fn describe_setup(options: &Options, programs: &Programs, data_dir: &Path) -> String {
    let etcd = match &programs.etcd {
        Some((_, version)) => format!("etcd {version}"),
        None => "**skipped: all measurements of etcd**, which is not installed (on Debian: \
                 `.ci/install-etcd DIRECTORY`)"
            .to_owned(),
    };
    format!(
        "- Run: {}\n- Programs: {}; {etcd}\n- Machine: {}",
        options.form.description(),
        programs.description,
        machine::describe(data_dir)
    )
}

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn note(line: std::fmt::Arguments<'_>) {
    let _ = writeln!(io::stderr(), "{line}");
}
