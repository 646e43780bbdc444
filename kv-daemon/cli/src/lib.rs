//! `kv`, the command line: reads and writes keys, shows and changes the shard map, and runs
//! clusters on this machine.
//!
//! `args` parses the command line. Then the command's own module runs the command:
//!
//! - keys: `data` with `transfer`, `delete`, `list`, `transaction`, `watch`, `lease`, `lock`; many keys at
//!   once: `history`, `undo`, `du`, `export`, `import/`, `mirror/`, `to_etcd`, `backup`;
//! - clusters: `cluster`, `member`, `upgrade`, `token`, `shard_map/`, `check`, `doctor`, `recover`, `serve`, `dev/`,
//!   `from_etcd/`, `rights/`;
//! - measurements: `bench/`, `distribution/`;
//! - for people at a terminal: `shell`, `manual`. `aliases` translates the command syntax of
//!   similar tools, and `hints` explains the commands that cannot be translated.
//!
//! The commands share `session` (the client and the global options), `output` (tables, plain text,
//! JSON), `suggest` (commands in messages), `survey` (who answers at an address) and `exit` (exit
//! codes). Requests and retries are in the library `kv_client`.
//!
//! Data goes to stdout, and messages for people go to stderr.
//!
//! This crate is no interface for users, and any release may change it. Programs use `kv-client`.

mod aliases;
mod args;
mod backup;
mod batch;
mod bench;
mod check;
mod cluster;
mod confirm;
mod data;
mod delete;
mod dev;
mod distribution;
mod doctor;
mod du;
mod exit;
mod expiring;
mod export;
pub mod from_etcd;
pub mod hints;
mod history;
mod import;
mod interrupt;
mod join;
mod lease;
mod list;
mod lock;
mod lock_key;
mod manual;
mod member;
mod mirror;
mod output;
mod probe;
mod received;
pub mod recover;
mod rights;
mod room;
mod serve;
mod session;
mod shard_map;
mod shell;
mod spreadsheet;
mod suggest;
mod survey;
pub mod svg;
mod terminal;
mod threads;
mod to_etcd;
mod token;
mod top;
mod transaction;
mod transfer;
mod undo;
mod unescape;
mod upgrade;
mod user_keys;
mod value_limit;
mod watch;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use clap::builder::Resettable;
use clap::parser::ValueSource;
use clap::{Arg, FromArgMatches};

use args::{Args, Command, DebugCommand, FormatArg, ImportFormat, command_with_help};
use exit::CliError;
pub use interrupt::remove_if_interrupted;
use recover::ReadStoppedCluster;
use serve::ParentExitFuture;
use session::Session;

/// A function that runs the server with the given arguments, until the server is asked to stop or
/// its parent process ends (the future `ParentExitFuture`). Returns the exit code.
pub type ServeFn = fn(Vec<OsString>, ParentExitFuture) -> u8;

/// A function that prints the contents of a data directory. The first path is the directory. The
/// second path is the file with the encryption key, if the directory is encrypted. The error is a
/// message for the user.
pub type ShowDirectoryFn = fn(&Path, Option<&Path>, &mut dyn io::Write) -> Result<(), String>;

/// Server functions that some commands need. The caller passes them in, because the server crate
/// depends on this crate and a dependency cycle is not allowed.
#[derive(Clone, Copy)]
pub struct ServerHooks {
    /// Implements `kv serve`.
    pub serve: ServeFn,
    /// The first step of `kv recover`: locks and reads the old data directories.
    pub read_stopped_cluster: ReadStoppedCluster,
    /// Implements `kv debug log`.
    pub show_log: ShowDirectoryFn,
    /// Implements `kv debug keys`.
    pub show_keys: ShowDirectoryFn,
    /// The local port to connect to if no server is given.
    pub default_port: u16,
}

/// The main function of `kv`.
pub fn main(server_hooks: ServerHooks) -> ExitCode {
    // `kv serve` is handled before anything else is parsed, because it takes the flags of the
    // server.
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if let Some(code) = lock::guard::run_if_requested(&arguments) {
        return ExitCode::from(code);
    }
    let user_arguments = arguments.split_off(arguments.len().min(1));
    let is_join = user_arguments.first().is_some_and(|it| it == join::COMMAND);
    arguments.extend(aliases::translate(user_arguments));
    if is_join && let Some(for_running_node) = join::for_running_node(&arguments) {
        arguments = for_running_node;
    }
    if let Some(code) = serve::run_if_requested(&arguments, server_hooks.serve) {
        // `exit` does not wait for other threads, which might be blocked on a disk that hangs.
        std::process::exit(i32::from(code));
    }
    let args =
        parse_and_remember(&arguments).unwrap_or_else(|error| hints::report_and_exit(&error));
    match run(&arguments, args, server_hooks) {
        Ok(()) => ExitCode::SUCCESS,
        Err(cli_error) => {
            cli_error.print();
            ExitCode::from(cli_error.code)
        }
    }
}

/// Parses the command line that is to run, whose servers go into all suggested commands.
fn parse_and_remember(arguments: &[OsString]) -> Result<Args, clap::Error> {
    parse_args(arguments)
        .inspect(|args| suggest::remember(&args.global))
        .inspect_err(|_| suggest::remember_from_invalid(arguments))
}

/// Parses the command line. An environment variable with an empty value counts as unset.
fn parse_args(arguments: &[OsString]) -> Result<Args, clap::Error> {
    let mut command = ignore_empty_variables(command_with_help());
    let matches = command.try_get_matches_from_mut(arguments)?;
    let mut args = Args::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;
    args.global.has_default_timeout =
        matches.value_source("timeout") == Some(ValueSource::DefaultValue);
    Ok(args)
}

/// Makes the options of a command and of its subcommands ignore empty environment variables.
fn ignore_empty_variables(command: clap::Command) -> clap::Command {
    let has_empty_variable = |arg: &Arg| {
        let value = arg.get_env().and_then(std::env::var_os);
        value.is_some_and(|value| value.is_empty())
    };
    let command = command.mut_args(|arg| match has_empty_variable(&arg) {
        true => arg.env(Resettable::Reset),
        false => hints::hide_secret_variable(arg),
    });
    command.mut_subcommands(ignore_empty_variables)
}

fn run(arguments: &[OsString], mut args: Args, server_hooks: ServerHooks) -> Result<(), CliError> {
    if args.global.format == Some(FormatArg::Csv) {
        match &mut args.command {
            Command::Export(export) => export.is_csv = true,
            Command::Import(import) => import.from = import.from.or(Some(ImportFormat::Csv)),
            _ => {
                return Err(CliError::usage(
                    "--format csv is only for `kv export` and `kv import`",
                ));
            }
        }
    }
    interrupt::begin_command();
    match args.command {
        Command::Shell => {
            // Each input line runs as a command, with the options that `kv shell` was given.
            let options = without_shell_command(arguments)?;
            shell::run(|words| {
                let words = options.iter().cloned().chain(words);
                let words: Vec<OsString> = words.collect();
                match parse_and_remember(&words) {
                    Ok(Args { command: Command::Shell, .. }) => Ok(()),
                    Ok(args) => run(&words, args, server_hooks),
                    // clap also returns the text of `--help` as an error.
                    Err(error) => match hints::report(&error) {
                        0 => Ok(()),
                        code => Err(CliError::new(code, "")),
                    },
                }
            })
        }
        Command::Completions { shell } => manual::print_completions(shell),
        Command::Probe { metrics_port, host } => {
            probe::probe(&host, metrics_port, args.global.timeout)
        }
        Command::FromEtcd { files, flags } => from_etcd::run(&files, flags),
        Command::Man { dir } => manual::write_man_pages(&dir),
        Command::Debug(command) => {
            output::make_stdout_private()?;
            let mut out = output::stdout();
            let result = match command {
                DebugCommand::Log { dir, key } => {
                    (server_hooks.show_log)(&dir, key.path(), &mut out)
                }
                DebugCommand::Keys { dir, key } => {
                    (server_hooks.show_keys)(&dir, key.path(), &mut out)
                }
            };
            result.map_err(CliError::other)?;
            Ok(out.flush()?)
        }
        _ => run_with_session(args, server_hooks),
    }
}

/// Removes the subcommand `shell` from the arguments, so that only the program name and the options
/// remain. The word `shell` may also be the value of an option. To find the subcommand, this
/// function moves each `shell` to the end of the line in turn, until the line parses.
fn without_shell_command(arguments: &[OsString]) -> Result<Vec<OsString>, CliError> {
    let shell_word = [OsString::from("shell")];
    let positions = (1..arguments.len()).filter(|index| arguments[*index] == shell_word[0]);
    let mut candidates =
        positions.map(|index| [&arguments[..index], &arguments[index + 1..]].concat());
    let options =
        candidates.find(|options| parse_args(&[options, &shell_word[..]].concat()).is_ok());
    options
        .ok_or_else(|| CliError::usage("the options of `kv shell` conflict: give each option once"))
}

/// Runs a command that needs a `Session` and an async runtime.
fn run_with_session(args: Args, server_hooks: ServerHooks) -> Result<(), CliError> {
    let makes_load = matches!(args.command, Command::Bench(_) | Command::Check(_));
    let runtime = threads::start_runtime(makes_load)?;
    let mut session = Session::new(&args.global, server_hooks.default_port)?;
    runtime.block_on(async {
        let is_local =
            matches!(args.command, Command::Token(_) | Command::Dev(_) | Command::Recover(_));
        if args.global.has_default_timeout && !is_local {
            session.allow_for_slow_lookups().await;
        }
        match args.command {
            Command::Put(put) => data::put(&session, put).await,
            Command::Get(get) => data::get(&session, get).await,
            Command::Delete(delete) => delete::delete(&session, delete).await,
            Command::List(list) => list::list(&session, list).await,
            Command::History(args) => history::history(&session, args).await,
            Command::Undo(args) => undo::undo(&session, args).await,
            Command::Du(args) => du::du(&session, args).await,
            Command::Watch(watch) => watch::watch(&session, watch).await,
            Command::Txn(txn) => transaction::txn(&session, txn).await,
            Command::Cas(cas) => transaction::cas(&session, cas).await,
            Command::Lease(command) => lease::run(&session, command).await,
            Command::Lock(args) => lock::lock(&session, args).await,
            Command::Incr(incr) => transaction::incr(&session, incr).await,
            Command::Backup(args) => backup::run(&session, args).await,
            Command::Export(args) => export::export(&session, args).await,
            Command::Import(args) => import::import(&session, args).await,
            Command::Mirror(args) => mirror::mirror(&session, args).await,
            Command::ToEtcd(args) => to_etcd::run(&session, args).await,
            Command::Bench(bench) => bench::bench(&session, bench).await,
            Command::Health => cluster::health(&session).await,
            Command::ClusterStatus => cluster::status(&session).await,
            Command::Carp(command) => shard_map::run(&session, command).await,
            Command::Member(command) => member::run(&session, command).await,
            Command::Leader { command } => member::run_leader(&session, command).await,
            Command::JoinCluster { known_cluster_node, learner } => {
                join::run(&session, &args.global, &known_cluster_node, learner).await
            }
            Command::Snapshot => member::run_snapshot(&session).await,
            Command::Upgrade(command) => upgrade::run(&session, command).await,
            Command::Auth(command) => rights::run(&session, command).await,
            Command::Quota(command) => rights::quota::run(&session, command).await,
            Command::Role(command) => rights::role::run(&session, command).await,
            Command::User(command) => rights::user::run(&session, command).await,
            Command::Token(command) => token::run(&session, command),
            Command::Recover(args) => {
                recover::run(&session, args, server_hooks.read_stopped_cluster).await
            }
            Command::Dev(command) => dev::run(&session, command).await,
            Command::Check(command) => check::run(&session, command).await,
            Command::Top { limit } => top::top(&session, limit).await,
            Command::Doctor => doctor::run(&session).await,
            Command::Shell
            | Command::Completions { .. }
            | Command::FromEtcd { .. }
            | Command::Man { .. }
            | Command::Probe { .. }
            | Command::Debug(_) => unreachable!("`run` handles these commands"),
            Command::Serve => {
                Err(CliError::usage("`serve` must come first: kv serve --id node1 ..."))
            }
        }
    })
}
