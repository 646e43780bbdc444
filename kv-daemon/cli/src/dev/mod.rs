//! `kv dev`: runs clusters on this machine, for testing. `up` starts them, `down` stops them,
//! `status` shows them. `certs` makes certificates, also for nodes on other machines.
//!
//! All files of the clusters are in one directory: a data directory for each node, `carp.json` (the
//! initial shard map, if there are several clusters), `log` (the output of all nodes), and
//! `dev.json` (ports and processes). The nodes run this same executable, as `kv serve`, so they
//! always have the same build. They stop when the `kv dev up` that started them ends, even if it is
//! killed.

mod certificates;
mod down;
mod layout;
mod process;
mod state;
mod status;
mod supervise;
mod up;

use std::path::Path;

use kv_client::ServerUrl;

use self::process::Process;
use self::state::State;
use crate::args::{DEV_DIR, DevCommand};
use crate::exit::CliError;
use crate::session::Session;

pub async fn run(session: &Session, command: DevCommand) -> Result<(), CliError> {
    match command {
        DevCommand::Up(args) => up::up(session, &args).await,
        DevCommand::Down(args) => down::down(session, &args.dir).await,
        DevCommand::Status(args) => status::status(session, &args.dir).await,
        DevCommand::Certs(args) => certificates::create(session, &args),
    }
}

/// The nodes of the clusters that are running in the default directory; empty if there are none.
pub fn running_nodes() -> Vec<ServerUrl> {
    // Ignore an unreadable `dev.json`: the `kv dev` commands report that error.
    let state = State::load(Path::new(DEV_DIR)).ok().flatten();
    let running = state.filter(|state| state.supervisor.as_ref().is_some_and(Process::is_running));
    running.iter().flat_map(|state| state.layout.nodes()).map(|(_, node)| node.url()).collect()
}
