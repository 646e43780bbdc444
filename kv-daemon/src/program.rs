//! The main functions of `kv-daemon` and `kv`. [`serve`] runs the server, for both `kv-daemon` and
//! `kv serve`, and handles flags, logging, signals and the exit code.

use std::ffi::OsString;
use std::future::Future;
use std::io::{IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgAction, ArgMatches, FromArgMatches};
use futures_util::future::BoxFuture;
use kv_api::text::{parse_bool, without_secrets};
use kv_cli::from_etcd;
use kv_service::etcd_flags;

use tokio::signal::unix::{SignalKind, signal};

use crate::config::{Config, Flags, etcd, file as config_file, memory};
use crate::connection::open_files::{self, Capacity};
use crate::connection::thread_limit;
use crate::offline::{inspect, recover};
use crate::run::{Exit, check_data_dir, check_files, check_restore, run};
use crate::spawn;
use crate::telemetry::log_lines;

/// mimalloc replaces glibc's allocator, which is slow with this server's mix of lifetimes: the
/// log and the store keep what is written for long, while the other allocations of a request are
/// freed at once. See `docs/decisions/allocator.md`.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long a server that is about to exit waits for its last log lines to be written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The same after a failure, whose reason is in the last line.
const FAILURE_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a server until it fails, a signal stops it, or `parent_ended` resolves. Returns the exit
/// code. The first item of `arguments` is the name of the program. If clap refuses the arguments,
/// or they ask for help, this function exits the process instead of returning.
pub fn serve(
    arguments: impl IntoIterator<Item = OsString>,
    parent_ended: impl Future<Output = ()> + Send + 'static,
) -> u8 {
    serve_boxed(arguments.into_iter().collect(), Box::pin(parent_ended))
}

/// Not generic, so that the server is compiled once instead of in each program.
fn serve_boxed(arguments: Vec<OsString>, parent_ended: BoxFuture<'static, ()>) -> u8 {
    memory::avoid_huge_pages(true);
    let expanded = match config_file::expand_arguments(arguments) {
        Ok(expanded) => expanded,
        Err(why) => {
            log_lines::print_error(&format!("error: {why}"));
            return 2;
        }
    };
    let flags = match parse_flags(&expanded.arguments) {
        Ok(flags) => flags,
        Err(error) => {
            let message = without_secrets(&error.to_string());
            let cause = message.split("\n\n").next().unwrap_or_default();
            if error.kind() == ErrorKind::UnknownArgument
                && let Some(flag) = error.get(ContextKind::InvalidArg).map(ToString::to_string)
                && etcd_flags::is_flag(flag.trim_start_matches('-'))
            {
                log_lines::print_error(&format!("{flag} is a flag of etcd: {}", etcd::ADVICE));
            }
            let origins = expanded.origins_in(cause);
            if conflicts_with_restore(&error) {
                let steps = kv_cli::hints::RESTORE_STEPS;
                log_lines::print_error(&format!("{cause}{origins}\n\nUse {steps}"));
                return 2;
            }
            if origins.is_empty() || !error.use_stderr() {
                kv_cli::hints::report_and_exit(&error);
            }
            log_lines::print_error(&format!("{cause}{origins}"));
            return 2;
        }
    };
    let exit_code = match run_server(flags, &expanded, parent_ended) {
        Ok(()) => 0,
        Err(mut exit) => {
            if exit.code == 2 {
                exit.message = without_secrets(&exit.message) + &expanded.origins_in(&exit.message);
            }

            if log::log_enabled!(log::Level::Error) {
                log::error!("{}", exit.message);
            } else {
                // `RUST_LOG` is set to hide errors, but the reason for the exit must be visible.
                log_lines::print_error(&exit.message);
            }
            exit.code
        }
    };
    log_lines::flush(if exit_code == 0 { LOG_FLUSH_TIMEOUT } else { FAILURE_FLUSH_TIMEOUT });
    exit_code
}

fn parse_flags(arguments: &[OsString]) -> Result<(Flags, ArgMatches), clap::Error> {
    let command = Flags::grouped_command().mut_args(|flag| {
        if !matches!(flag.get_action(), ArgAction::SetTrue) {
            return kv_cli::hints::hide_secret_variable(flag).ignore_case(true);
        }
        // A switch that is off must neither require nor exclude other flags.
        let variable = flag.get_env().and_then(|name| std::env::var(name).ok());
        match variable.map(|it| parse_bool(&it)) {
            Some(Ok(false)) => flag.env(None),
            _ => flag.value_parser(parse_bool),
        }
    });
    let matches = command.try_get_matches_from(arguments)?;
    Ok((Flags::from_arg_matches(&matches)?, matches))
}

/// clap names a flag together with its value, as in `--restore <FILE>`.
fn conflicts_with_restore(error: &clap::Error) -> bool {
    let is_restore = |kind| matches!(error.get(kind), Some(ContextValue::String(it)) if it.starts_with("--restore <"));
    error.kind() == ErrorKind::ArgumentConflict
        && (is_restore(ContextKind::InvalidArg) || is_restore(ContextKind::PriorArg))
}

/// Runs `kv`. Unless the user names a server, `kv` connects to `default_port` on this machine.
pub fn run_cli(default_port: u16) -> ExitCode {
    kv_cli::main(kv_cli::ServerHooks {
        serve,
        read_stopped_cluster: recover::read_stopped_cluster,
        show_log: inspect::show_log,
        show_keys: inspect::show_keys,
        default_port,
    })
}

fn run_server(
    (flags, matches): (Flags, ArgMatches),
    expanded: &config_file::Expanded,
    parent_ended: impl Future<Output = ()> + Send + 'static,
) -> Result<(), Exit> {
    log_lines::start(flags.log_format, expanded.log_filter.as_deref()).map_err(Exit::no_thread)?;
    for warning in &expanded.warnings {
        log::warn!("{warning}");
    }
    let is_check_only = flags.check;
    let mut config = Config::from_flags(flags).map_err(Exit::usage)?;
    let variables = [from_etcd::variables(), expanded.etcd_variables.clone()].concat();
    for warning in etcd::check(&config, &variables).map_err(Exit::usage)? {
        log::warn!("{warning}");
    }
    if config.flags.print_config {
        let settings = config_file::printed::complete(config.to_json(), &matches);
        let _ = writeln!(std::io::stdout(), "{settings:#}");
        return Ok(());
    }
    let mut lines = check_restore(&config, kv_cli::remove_if_interrupted)?;
    if is_check_only {
        check_files(&config)?;
        check_data_dir(&config)?;
        lines.push(config.describe());
        let _ = writeln!(std::io::stdout(), "{}", lines.join("\n"));
        return Ok(());
    }
    let clients = config.http.connections_max.min(config.memory_shares().connections_max());
    let cores = thread_limit::usable_cores(config.http.cores).map_err(Exit::other)?;
    Capacity { cores: config.http.cores, clients: config.http.connections_max } =
        open_files::raise_limit_for(Capacity { cores, clients }).map_err(Exit::other)?;
    // This runtime has a single worker thread. That thread runs slow requests, large transfers
    // between nodes, and background tasks. Other threads accept, and serve connections and lists.
    // `connection::list_threads` says why the rest must not run side by side.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("background")
        .enable_all()
        .build()
        .map_err(Exit::no_thread)?;
    let result = runtime.block_on(async { run(config, stop_requested(parent_ended)?).await });
    runtime.shutdown_background();
    result
}

/// Resolves at the first SIGTERM or Ctrl-C, when the terminal is closed, or when `parent_ended`
/// resolves. A second signal ends the process at once.
fn stop_requested(
    parent_ended: impl Future<Output = ()> + Send + 'static,
) -> Result<impl Future<Output = ()>, Exit> {
    let listen_for =
        |kind| signal(kind).map_err(|error| Exit::other(format!("cannot handle signals: {error}")));
    let mut interrupt = listen_for(SignalKind::interrupt())?;
    let mut terminate = listen_for(SignalKind::terminate())?;
    let mut hangup = listen_for(SignalKind::hangup())?;
    let has_terminal = || std::io::stdout().is_terminal() || std::io::stderr().is_terminal();
    let had_terminal = has_terminal();
    let terminal_closed = async move {
        while hangup.recv().await.is_some() && has_terminal() == had_terminal {
            log::info!(
                "SIGHUP changes nothing: certificates and tokens are reloaded by themselves, and other \
                 settings need a restart"
            );
        }
    };
    Ok(async move {
        tokio::select! {
            () = terminal_closed => log::info!("stopping: the terminal was closed"),
            _ = interrupt.recv() => log::info!("stopping: Ctrl-C (press it again to stop at once)"),
            _ = terminate.recv() => log::info!("stopping: SIGTERM"),
            () = parent_ended => log::info!("stopping: the process that started this server has ended"),
        }
        spawn::task(async move {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            std::process::exit(1);
        });
    })
}
