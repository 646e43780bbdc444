//! `kv from-etcd`: reads the settings of one member of etcd, and prints ours as an env file.

mod read;
#[cfg(test)]
mod tests;
mod translate;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use kv_api::text;
use kv_api::text::bounded::SETTINGS;
use kv_service::etcd_flags::flag_of_variable;

use crate::exit::CliError;
use crate::output;

/// The values of etcd's flags, by their names without the leading dashes.
type Settings = BTreeMap<String, String>;

/// Begins a name in [`Settings`] that says where etcd finds more of them.
const INCLUDES: &str = "includes ";

/// Begins a name in [`Settings`] that says where a pod has a volume.
const VOLUME: &str = "volume ";

/// The variables of this process that set flags of etcd.
pub fn variables() -> Vec<(String, String)> {
    let all =
        std::env::vars_os().map(|it| [it.0, it.1].map(|it| it.to_string_lossy().into_owned()));
    all.filter(|[name, _]| flag_of_variable(name).is_some()).map(Into::into).collect()
}

pub(crate) fn run(files: &[PathBuf], flags: Vec<String>) -> Result<(), CliError> {
    let mut settings = read::variables(variables());
    for file in files {
        settings.extend(read_file(file)?);
    }
    settings.extend(read::words(flags).map_err(CliError::usage)?);
    // With this file, etcd ignores all its other settings.
    if let Some(file) = settings.get("config-file").filter(|it| !it.is_empty()) {
        settings = read_file(Path::new(file))?;
    }
    if settings.is_empty() {
        return Err(CliError::usage(
            "give etcd's settings: a file, ETCD_ variables, or flags after --",
        ));
    }
    let mut out = output::stdout();
    out.write_all(translate::to_env_file(settings).map_err(CliError::usage)?.as_bytes())?;
    Ok(out.flush()?)
}

fn read_file(path: &Path) -> Result<Settings, CliError> {
    let text = match path == Path::new("-") {
        true => text::read(io::stdin(), &SETTINGS),
        false => File::open(path).and_then(|file| text::read(file, &SETTINGS)),
    };
    let settings = read::file(&text.map_err(|why| CliError::file(path, why))?);
    settings.map_err(|why| CliError::usage(format!("{}: {why}", path.display())))
}
