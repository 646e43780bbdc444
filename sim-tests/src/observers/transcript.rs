//! The transcript: a run as lines of text, in the notation of the project (`n1@2` is node 1 in term
//! 2, `5@2` is entry 5 of term 2).

use std::fmt;
use std::io::{self, Write};

use raft_core::message::Body;
use raft_core::types::Time;
use raft_core::write::SnapshotWrite;

use super::trace::{MachineEvent, OpEnd, TraceEvent};
use super::{Observer, View};
use crate::app::App;
use crate::app::task::TaskStep;
use crate::rules::CheckResult;

/// Prints a line to standard output for everything that happens.
#[derive(Debug, Default)]
pub struct Transcript {}

impl<A: App> Observer<A> for Transcript {
    fn observe(&mut self, now: Time, event: &TraceEvent<'_, A>, _: &dyn View<A>) -> CheckResult {
        if let Some(line) = event_line(event) {
            // Ignore write errors, so that the run continues if standard output is a closed pipe.
            let _ = writeln!(io::stdout().lock(), "{:>11} {line}", seconds_text(now));
        }
        Ok(())
    }
}

/// Receives the messages that the code under test writes with the `log` crate.
struct LibraryLogger {
    should_print: bool,
}

/// Installs a logger for the libraries. It always formats every message, so that the formatting
/// code runs in every simulation. If `should_print` is set, the logger also prints the messages
/// between the lines of the transcript. Only the first call in a process has an effect.
pub fn install_library_logger(should_print: bool) {
    let logger = Box::leak(Box::new(LibraryLogger { should_print }));
    if log::set_logger(logger).is_ok() {
        log::set_max_level(log::LevelFilter::Debug);
    }
}

impl log::Log for LibraryLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = record.args().to_string();
        if self.should_print {
            let _ = writeln!(io::stdout().lock(), "            {}: {line}", record.level());
        }
    }

    fn flush(&self) {}
}

/// The line for an event; `None` if the event needs no line of its own.
pub(super) fn event_line<A: App>(event: &TraceEvent<'_, A>) -> Option<String> {
    Some(match event {
        // A note (a replica's diagnostic message) needs no prefix, because its text already begins
        // with the node and its term.
        TraceEvent::OnMachine(_, MachineEvent::Note(note)) => note.text.clone(),
        TraceEvent::OnMachine(machine, event) => {
            format!("{machine} {}", machine_event_text(event)?)
        }
        TraceEvent::InFlight { copy, from, to, arrives_at, message } => format!(
            "{from} -> {to} #{} {} {}@{} {:?} arrives {}",
            copy.0,
            message.body.kind(),
            message.from,
            message.term,
            BriefBody(&message.body),
            seconds_text(*arrives_at),
        ),
        TraceEvent::Lost { copy: Some(copy), from, to, why } => {
            format!("{from} -> {to} #{} is lost: {why:?}", copy.0)
        }
        TraceEvent::Lost { copy: None, from, to, why } => format!("{from} -> {to} lost: {why:?}"),
        TraceEvent::OpBegun { op, planned, to, request } => {
            format!("c{} asks {to} {op}: {request:?}", planned.client)
        }
        TraceEvent::OpEnded { op, client, end } => match end {
            OpEnd::Answered { answer, at } => {
                format!("c{client} {op} ended at {at}: {answer:?}")
            }
            OpEnd::NotApplied => format!("c{client} {op} ended: not applied"),
            OpEnd::Unknown => format!("c{client} {op} ended: unknown"),
        },
        TraceEvent::RequestHeld { machine, request, .. } => {
            format!("{machine} delays a request until a move ends: {request:?}")
        }
        TraceEvent::TaskStep { machine, step } => {
            let actor = machine.map_or("the operator".to_owned(), |it| it.to_string());
            match step {
                TaskStep::Propose(command) => format!("{actor} proposes {} bytes", command.len()),
                TaskStep::SendRequest(cluster, request) => {
                    format!("{actor} asks {cluster}: {request:?}")
                }
                TaskStep::Wait(_) | TaskStep::End => return None,
            }
        }
        TraceEvent::Fault { fault, target: Some(on), .. } => format!("FAULT {fault} ({on})"),
        TraceEvent::Fault { fault, target: None, .. } => format!("FAULT {fault}"),
        TraceEvent::FaultOver { fault, .. } => format!("fault over: {fault}"),
        TraceEvent::LivenessPhase { quorum } => {
            let machines: Vec<String> = quorum.iter().map(|it| it.to_string()).collect();
            format!("the faults are over, and {} have to serve again", machines.join(" "))
        }
        TraceEvent::End => "the run ends".to_owned(),
    })
}

/// What happened on a machine, without the name of the machine.
fn machine_event_text(event: &MachineEvent<'_>) -> Option<String> {
    Some(match event {
        MachineEvent::Started { node, recovered: None } => {
            format!("starts as {node}, without a cluster")
        }
        MachineEvent::Started { node, recovered: Some(recovered) } => {
            let last = recovered.entries.last().map_or(recovered.log_start, |entry| entry.position);
            let snapshot =
                recovered.snapshot.as_ref().map(|meta| format!(", snapshot {}", meta.position));
            let (term, start) = (recovered.hard_state.term, recovered.log_start);
            format!(
                "starts as {node}@{term} with log {start}..{last}{}",
                snapshot.unwrap_or_default()
            )
        }
        MachineEvent::ClusterFormed(cluster) => format!("now belongs to cluster {cluster}"),
        MachineEvent::Crashed => "CRASHES".to_owned(),
        MachineEvent::Exited(exit) => format!("exits: {exit:?}"),
        MachineEvent::Paused => "is paused".to_owned(),
        MachineEvent::Resumed => "continues".to_owned(),
        MachineEvent::Delivered { copy, from, message } => {
            format!("gets #{} {} from {from}", copy.0, message.body.kind())
        }
        MachineEvent::WriteIssued(write) => {
            let mut text = format!("writes w{}", write.id.0);
            if let Some(hard_state) = &write.hard_state {
                text += &format!(" term {} vote {:?}", hard_state.term, hard_state.vote);
            }
            if let Some(from) = write.truncate_from {
                text += &format!(" truncate from {from}");
            }
            if let (Some(first), Some(last)) = (write.entries.first(), write.entries.last()) {
                text += &format!(" append {first}..{last}");
            }
            for operation in &write.snapshots {
                text += &format!(" {}", snapshot_write_text(operation));
            }
            text
        }
        MachineEvent::Persisted(writes) => format!("has synced w{}", writes.last()?.id.0),
        MachineEvent::Applied { at, .. } => format!("applies {at}"),
        MachineEvent::Restored { meta, .. } => format!("has restored snapshot {}", meta.position),
        MachineEvent::SnapshotBegun(position) => format!("begins snapshot {position}"),
        MachineEvent::SnapshotWritten { meta, .. } => {
            format!("has written snapshot {}", meta.position)
        }
        MachineEvent::SnapshotFailed(position) => format!("cannot write snapshot {position}"),
        MachineEvent::MessageProcessed
        | MachineEvent::StepEnded
        | MachineEvent::Sent(_)
        | MachineEvent::Note(_) => return None,
    })
}

fn seconds_text(time: Time) -> String {
    format!("{}.{:06}", time.0 / 1_000_000_000, time.0 / 1_000 % 1_000_000)
}

fn snapshot_write_text(operation: &SnapshotWrite) -> String {
    match operation {
        SnapshotWrite::Chunk { meta, offset, data } => {
            format!("chunk {}+{} of snapshot {}", offset, data.len(), meta.position)
        }
        SnapshotWrite::Install(meta) => format!("install snapshot {}", meta.position),
        SnapshotWrite::RecordInLog(meta) => format!("mark snapshot {}", meta.position),
    }
}

/// A message without its payloads.
struct BriefBody<'a>(&'a Body);

impl fmt::Debug for BriefBody<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Body::Append { prev, entries, commit } => {
                write!(f, "after {prev}")?;
                if let (Some(first), Some(last)) = (entries.first(), entries.last()) {
                    write!(f, " {first}..{last}")?;
                }
                write!(f, " commit {commit}")
            }
            Body::InstallSnapshot { meta, offset, data } => {
                let (position, body_bytes) = (meta.position, meta.body_bytes);
                write!(f, "{position} {offset}+{} of {body_bytes}", data.len())
            }
            Body::Side(side) => write!(f, "{} bytes", side.0.len()),
            other => write!(f, "{other:?}"),
        }
    }
}
