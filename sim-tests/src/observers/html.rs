//! Renders a simulator run as an HTML page: machines as lines, messages as arrows, and the faults,
//! roles, terms and log indexes at any chosen time. The page loads no other files.
//!
//! This module collects the data, and the script in `page.html` draws it. The data consists of
//! rows: arrays whose fields are described below. Times are in microseconds. The nodes and their
//! logs are drawn by the same code as on the server's web page.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use raft_core::types::{Index, Term, Time};
use serde_json::{Value, json};

use super::summary::RunSummary;
use super::trace::{DeliveryId, Exit, LossReason, MachineEvent, OpEnd, TraceEvent};
use super::{Observer, View, transcript};
use crate::app::App;
use crate::plan::{MACHINES_MAX, Machine, Plan};
use crate::rules::{CheckResult, Violation};

/// The page of one run.
pub struct Page {
    name: String,
    plan_text: String,
    data: Rc<RefCell<PageData>>,
}

/// Observes the run and collects the data.
struct PageObserver(Rc<RefCell<PageData>>);

#[derive(Default)]
struct PageData {
    machine_count: usize,
    /// `[from, to, sent_at, ended_at, kind, text, loss_reason]`. Only the newest rows are kept, so
    /// that a browser can still load the page.
    messages: VecDeque<Value>,
    in_flight: BTreeMap<DeliveryId, InFlight>,
    /// `[machine, time, role, term]`, at each change.
    roles: Vec<Value>,
    /// `[machine, time, last, durable, committed, applied, snapshot, terms]`: the log indexes, at
    /// each change. `terms` is the result of [`newest_terms`].
    log_indexes: VecDeque<Value>,
    /// `[start, end, text, machine]`.
    faults: Vec<Value>,
    /// For each fault that is not over: its number in the plan, and its index in `faults`.
    open_faults: BTreeMap<usize, usize>,
    /// `[client, machine, start, end, request, outcome]`.
    ops: VecDeque<Value>,
    open_ops: BTreeMap<u32, OpenOp>,
    /// `[time, text, machine]`: the transcript, which describes each event in one line.
    transcript_lines: VecDeque<Value>,
    /// For each machine, the state that was recorded last. Rows are added only when it changes.
    last_recorded: Vec<RecordedState>,
    /// Whether older data was dropped.
    is_truncated: bool,
}

/// A message in flight. The network may duplicate a message, so each copy is tracked separately.
struct InFlight {
    from: Machine,
    to: Machine,
    sent_at: u64,
    arrives_at: u64,
    kind: &'static str,
    text: String,
}

/// A client request that is still in progress.
struct OpenOp {
    client: u8,
    to: Machine,
    begun_at: u64,
    text: String,
}

/// The state of a machine in the newest rows of `roles` and `log_indexes`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RecordedState {
    role: &'static str,
    term: u64,
    /// The last, durable, committed, applied and snapshot index of the log.
    log_indexes: [u64; 5],
    /// The term of the last entry. If that entry is replaced, the term changes even if
    /// `log_indexes` stays the same.
    last_term: u64,
}

/// The maximum number of rows of each kind on a page. The newest are kept.
const ROWS_MAX: usize = 60_000;

/// How many entries of each log the page draws.
const ENTRIES_DRAWN: u64 = 8;

const TEMPLATE: &str = include_str!("page.html");
const DRAWING_SCRIPT: &str = include_str!("../../../kv-daemon/src/front/web/drawing.js");
const DRAWING_STYLE: &str = include_str!("../../../kv-daemon/src/front/web/drawing.css");

impl Page {
    /// An empty page for a run of this plan.
    pub fn new(name: &str, mut plan: Plan) -> Page {
        let machine_count = usize::from(plan.machine_count());
        let last_recorded = vec![RecordedState::default(); machine_count];
        let data = PageData { machine_count, last_recorded, ..PageData::default() };
        // The page shows the requests elsewhere, so leave them out of the plan's text.
        plan.ops.clear();
        Page {
            name: name.to_owned(),
            plan_text: plan.to_string(),
            data: Rc::new(RefCell::new(data)),
        }
    }

    /// The observer that collects the data for this page.
    pub fn observer<A: App>(&self) -> impl Observer<A> + use<A> {
        PageObserver(Rc::clone(&self.data))
    }

    /// The page, after the run has ended.
    pub fn html(&mut self, summary: &RunSummary) -> String {
        let mut data = self.data.take();
        let end = micros(summary.ended_at);
        for message in std::mem::take(&mut data.in_flight).into_values() {
            let ended_at = message.arrives_at.min(end);
            data.record_message(&message, ended_at, "in flight");
        }
        for op in std::mem::take(&mut data.open_ops).into_values() {
            let OpenOp { client, to, begun_at, text } = op;
            data.ops.push_back(json!([client, to.0, begun_at, end, text, "open"]));
        }
        let failure = summary.failure.as_ref().map(|Violation { rule, details }| {
            let (name, rule_text) = (format!("{rule:?}"), rule.description());
            let machine = first_machine_named(details);
            json!({ "rule": name, "words": rule_text, "what": details, "time": end, "machine": machine })
        });
        let data = json!({
            "name": self.name, "plan": self.plan_text, "machines": data.machine_count, "end": end,
            "failure": failure, "truncated": data.is_truncated, "messages": data.messages,
            "roles": data.roles, "cursors": data.log_indexes, "faults": data.faults,
            "ops": data.ops, "lines": data.transcript_lines, "entries_drawn": ENTRIES_DRAWN,
        });
        // Escape `<`, so that a `</script>` in the data cannot end the script element around it.
        let data = data.to_string().replace('<', "\\u003c");
        TEMPLATE
            .replace("/*DRAWING_STYLE*/", DRAWING_STYLE)
            .replace("/*DRAWING_SCRIPT*/", DRAWING_SCRIPT)
            .replace("/*DATA*/null", &data)
    }
}

impl<A: App> Observer<A> for PageObserver {
    fn observe(&mut self, now: Time, event: &TraceEvent<'_, A>, view: &dyn View<A>) -> CheckResult {
        let data = &mut *self.0.borrow_mut();
        let at = micros(now);
        match event {
            TraceEvent::OnMachine(machine, event) => match event {
                MachineEvent::Started { .. } | MachineEvent::StepEnded | MachineEvent::Resumed => {
                    data.record_state(at, *machine, view);
                }
                // A second process could not lock the directory. The node itself keeps running.
                MachineEvent::Exited(Exit::Locked) => {}
                MachineEvent::Crashed | MachineEvent::Exited(_) => {
                    data.record_role(at, *machine, "down", 0);
                }
                MachineEvent::Paused => data.record_role(at, *machine, "paused", 0),
                MachineEvent::Delivered { copy, .. } => data.record_message_end(at, *copy, ""),
                _ => {}
            },
            TraceEvent::InFlight { copy, from, to, arrives_at, message } => {
                let text = transcript::event_line(event).unwrap_or_default();
                let (kind, arrives_at) = (message.body.kind(), micros(*arrives_at));
                let entry = InFlight { from: *from, to: *to, sent_at: at, arrives_at, kind, text };
                data.in_flight.insert(*copy, entry);
            }
            TraceEvent::Lost { copy: Some(copy), why, .. } => {
                data.record_message_end(at, *copy, loss_text(*why))
            }
            TraceEvent::Lost { copy: None, from, to, why } => {
                // The message was never in flight, so it is drawn as an arrow of 0.3 ms.
                let arrives_at = at + 300;
                let (kind, text) = ("lost", String::new());
                let message =
                    InFlight { from: *from, to: *to, sent_at: at, arrives_at, kind, text };
                data.record_message(&message, arrives_at, loss_text(*why));
            }
            TraceEvent::OpBegun { op, planned, to, request } => {
                let text = format!("{request:?}");
                let open = OpenOp { client: planned.client, to: *to, begun_at: at, text };
                data.open_ops.insert(op.0, open);
            }
            TraceEvent::OpEnded { op, end, .. } => {
                let outcome = match end {
                    OpEnd::Answered { .. } => "answered",
                    OpEnd::NotApplied => "not applied",
                    OpEnd::Unknown => "unknown",
                };
                if let Some(OpenOp { client, to, begun_at, text }) = data.open_ops.remove(&op.0) {
                    data.ops.push_back(json!([client, to.0, begun_at, at, text, outcome]));
                    data.is_truncated |= drop_oldest_if_full(&mut data.ops);
                }
            }
            TraceEvent::Fault { fault_index, fault, target } => {
                match data.open_faults.remove(fault_index) {
                    // A triggered fault waits for a certain moment, such as a vote. It is reported
                    // twice: when it begins to wait, and when it fires. Each report adds a row. The
                    // second report also sets the end time of the first row.
                    Some(row_index) => data.faults[row_index][1] = json!(at),
                    None => drop(data.open_faults.insert(*fault_index, data.faults.len())),
                }
                data.faults.push(json!([at, at, fault.to_string(), target.map(|it| it.0)]));
            }
            TraceEvent::FaultOver { fault_index, .. } => {
                if let Some(row_index) = data.open_faults.remove(fault_index) {
                    data.faults[row_index][1] = json!(at);
                }
            }
            TraceEvent::RequestHeld { .. }
            | TraceEvent::TaskStep { .. }
            | TraceEvent::LivenessPhase { .. }
            | TraceEvent::End => {}
        }
        let is_arrow = matches!(
            event,
            TraceEvent::InFlight { .. } | TraceEvent::OnMachine(_, MachineEvent::Delivered { .. })
        );
        if !is_arrow && let Some(line) = transcript::event_line(event) {
            data.transcript_lines.push_back(json!([at, line, event.machine().map(|it| it.0)]));
            data.is_truncated |= drop_oldest_if_full(&mut data.transcript_lines);
        }
        Ok(())
    }
}

impl PageData {
    /// Adds rows for a machine's role, term and log indexes, if they have changed.
    fn record_state<A: App>(&mut self, at: u64, machine: Machine, view: &dyn View<A>) {
        let Some(replica) = view.replica(machine) else {
            return self.record_role(at, machine, "forming", 0);
        };
        let raft = replica.raft();
        self.record_role(at, machine, raft.role_name().as_str(), raft.term().0);
        let log = raft.log();
        let (last, snapshot) = (log.last().index, log.snapshot().position.index);
        let log_indexes =
            [last, log.durable(), log.committed(), log.applied(), snapshot].map(|index| index.0);
        let last_recorded = &mut self.last_recorded[usize::from(machine.0)];
        if (last_recorded.log_indexes, last_recorded.last_term) != (log_indexes, log.last().term.0)
        {
            (last_recorded.log_indexes, last_recorded.last_term) = (log_indexes, log.last().term.0);
            let terms = newest_terms(last, |index| log.term_at(index));
            let [last, durable, committed, applied, snapshot] = log_indexes;
            let row = json!([machine.0, at, last, durable, committed, applied, snapshot, terms]);
            self.log_indexes.push_back(row);
            self.is_truncated |= drop_oldest_if_full(&mut self.log_indexes);
        }
    }

    fn record_role(&mut self, at: u64, machine: Machine, role: &'static str, term: u64) {
        let last_recorded = &mut self.last_recorded[usize::from(machine.0)];
        if (last_recorded.role, last_recorded.term) != (role, term) {
            (last_recorded.role, last_recorded.term) = (role, term);
            self.roles.push(json!([machine.0, at, role, term]));
        }
    }

    /// Adds the row for a message that is no longer in flight. `loss_reason` is empty if the
    /// message was delivered.
    fn record_message_end(&mut self, at: u64, delivery_id: DeliveryId, loss_reason: &str) {
        if let Some(copy) = self.in_flight.remove(&delivery_id) {
            self.record_message(&copy, at, loss_reason);
        }
    }

    /// Adds a row for a message that arrived or was lost at `ended_at`. `loss_reason` is empty if
    /// the message was delivered.
    fn record_message(&mut self, message: &InFlight, ended_at: u64, loss_reason: &str) {
        let InFlight { from, to, sent_at, kind, text, .. } = message;
        self.messages.push_back(json!([from.0, to.0, sent_at, ended_at, kind, text, loss_reason]));
        self.is_truncated |= drop_oldest_if_full(&mut self.messages);
    }
}

/// The terms of the newest [`ENTRIES_DRAWN`] entries of a log. Entries of the same term share one
/// pair `[first index, term]`.
fn newest_terms(last: Index, term_at: impl Fn(Index) -> Option<Term>) -> Vec<[u64; 2]> {
    let indexes = last.0.saturating_sub(ENTRIES_DRAWN) + 1..=last.0;
    let terms = indexes.filter_map(|index| Some([index, term_at(Index(index))?.0]));
    let mut terms: Vec<[u64; 2]> = terms.collect();
    terms.dedup_by_key(|[_, term]| *term);
    terms
}

/// Drops the oldest row if there are more than [`ROWS_MAX`]. Returns whether it did.
fn drop_oldest_if_full(rows: &mut VecDeque<Value>) -> bool {
    ROWS_MAX < rows.len() && rows.pop_front().is_some()
}

fn micros(time: Time) -> u64 {
    time.0 / 1_000
}

fn loss_text(why: LossReason) -> &'static str {
    match why {
        LossReason::RandomDrop => "lost by the link",
        LossReason::LinkCut => "the link is cut",
        LossReason::NodeDown => "the receiver is down",
        LossReason::ConnectionReset => "the connection broke",
        LossReason::QueueFull => "the queue is full",
        LossReason::Malformed => "refused by the codec",
        LossReason::Foreign => "meant for another node or cluster",
    }
}

/// The index (from 0) of the first machine that the text of a violation mentions, either by name
/// (`m2`) or by node id (`n2`). The last hex digit of a node id is the number of its machine, even
/// after a disk wipe has given the node a new id.
fn first_machine_named(violation_text: &str) -> Option<u64> {
    let mut words = violation_text.split(|c: char| !c.is_alphanumeric());
    words.find_map(|word| {
        let digits = word.strip_prefix(['n', 'm'])?;
        let radix = if word.starts_with('m') { 10 } else { 16 };
        let number = u64::from_str_radix(digits, radix).ok()?;
        // A word such as "need" also parses as `n` plus hex digits, so accept only valid machine
        // numbers.
        (number & 15).checked_sub(1).filter(|machine| *machine < MACHINES_MAX.into())
    })
}

#[cfg(all(test, feature = "kv"))]
mod tests {
    use super::*;
    use crate::kv::Kv;
    use crate::rules::Rule;
    use crate::run;

    #[test]
    fn the_machine_of_a_violation_is_found() {
        assert_eq!(first_machine_named("n2@3 commits 5@2 by count"), Some(1));
        assert_eq!(first_machine_named("leader n13 dropped 4@1"), Some(2));
        assert_eq!(first_machine_named("nodes have different states at index 9"), None);
        assert_eq!(first_machine_named("a change was made by m3"), Some(2));
    }

    #[test]
    fn a_violation_is_explained_by_its_rule() {
        let plan: Plan = r#"{"voters":1,"fault_phase":"1s"}"#.parse().expect("a plan");
        let mut page = Page::new("test", plan.clone());
        let mut summary = run::run::<Kv>(plan);
        let details = "n1@2 commits 5@2 by count".to_owned();
        summary.failure = Some(Violation { rule: Rule::I11, details });
        let html = page.html(&summary);
        assert!(html.contains("only entries of the leader's own term are committed"));
        assert!(html.contains("\"machine\":0"), "the named machine is marked");
    }

    #[test]
    fn the_row_of_a_triggered_fault_ends_when_it_fires() {
        let plan = r#"
            {"voters":1,"fault_phase":"10s"}
            {"at":"0s","fault":"triggered","target":"m1","moment":"voting","lasts":"9s","effect":{"crash":{"down":"1s","after_disk_ops":0,"loss":"nothing"}}}
        "#;
        let (_, page) = run::run_with_html_page::<Kv>(plan.parse().expect("a plan"), "triggered");
        let (_, rows) = page.split_once("\"faults\":").expect("the page has the faults");
        let mut rows = serde_json::Deserializer::from_str(rows).into_iter::<Vec<Value>>();
        let rows = rows.next().expect("a list").expect("valid JSON");
        let time = |row: usize, field: usize| rows[row][field].as_u64().expect("a time");
        assert_eq!((rows.len(), time(0, 0)), (2, 0));
        assert!(0 < time(0, 1) && time(0, 1) == time(1, 0) && time(1, 0) == time(1, 1));
    }

    #[test]
    fn the_page_contains_the_run_and_loads_no_other_files() {
        let plan = r#"
            {"voters":3,"fault_phase":"2s"}
            {"at":"1s","fault":"crash","target":"leader","down":"100ms","after_disk_ops":0,"loss":"nothing"}
            {"at":"500ms","client":0,"request":"put","key":1,"size":3,"timeout":"1s"}
        "#;
        let plan = plan.parse().expect("a plan");
        let (summary, page) = run::run_with_html_page::<Kv>(plan, "</script> test");
        assert_eq!(summary.failure, None);
        assert!(page.contains("\"leader\"") && page.contains("crash target=leader"));
        assert!(!page.contains("</script> test"), "a name cannot end the script");
        assert!(!page.contains("http"), "nothing is loaded from elsewhere");
    }
}
