//! `dev.json`: the layout and the running processes of the local clusters that `kv dev` manages in
//! one directory. The file is replaced atomically, so a reader never sees a half-written file.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use kv_api::text::bounded::{SETTINGS, read_bytes};
use serde::{Deserialize, Serialize};

use super::layout::Layout;
use super::private_files;
use super::process::Process;
use crate::exit::CliError;

const FILE_NAME: &str = "dev.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    /// The clusters and their ports. The layout stays in the file when the clusters are stopped.
    pub layout: Layout,
    /// The `kv dev up` process that started the nodes.
    pub supervisor: Option<Process>,
    /// The processes of the nodes, by name.
    pub nodes: BTreeMap<String, Process>,
    /// Whether all nodes have become ready at least once since they were started.
    pub ready: bool,
}

impl State {
    /// A state in which no process is running.
    pub fn new(layout: Layout) -> State {
        State { layout, supervisor: None, nodes: BTreeMap::new(), ready: false }
    }

    /// Reads `dev.json` in `dir`. Returns `None` if the file does not exist.
    pub fn load(dir: &Path) -> Result<Option<State>, CliError> {
        let path = dir.join(FILE_NAME);
        let text = match fs::File::open(&path).and_then(|file| read_bytes(file, &SETTINGS)) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(CliError::file(&path, error)),
        };
        serde_json::from_slice(&text).map(Some).map_err(|error| CliError::file(&path, error))
    }

    pub fn save(&self, dir: &Path) -> Result<(), CliError> {
        let (path, temp_path) = (dir.join(FILE_NAME), dir.join("dev.json.new"));
        let text = serde_json::to_vec_pretty(self).expect("strings and numbers always serialize");
        let result =
            private_files::write(&temp_path, text).and_then(|()| fs::rename(&temp_path, &path));
        result.map_err(|error| CliError::file(&path, error))
    }

    /// The processes that are still running, by name, with `kv dev up` first.
    pub fn running_processes(&self) -> Vec<(&str, &Process)> {
        let supervisor = self.supervisor.iter().map(|process| ("kv dev up", process));
        let nodes = self.nodes.iter().map(|(name, process)| (name.as_str(), process));
        supervisor.chain(nodes).filter(|(_, process)| process.is_running()).collect()
    }
}
