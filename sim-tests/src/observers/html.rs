//! Writes a run as an HTML page: machines as lines, messages as arrows, and the faults, roles,
//! terms and log indexes at any chosen time. The page loads no other files.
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
use super::trace::{CopyId, Exit, Loss, MachineEvent, OpEnd, TraceEvent};
use super::{Observer, View, transcript};
use crate::app::App;
use crate::plan::{MACHINES_MAX, Machine, Plan};
use crate::rules::{CheckResult, Violation};

/// The page of one run.
pub struct Page {
    name: String,
    plan: String,
    data: Rc<RefCell<PageData>>,
}

/// Observes the run and collects the data.
struct PageObserver(Rc<RefCell<PageData>>);

#[derive(Default)]
struct PageData {
    machines: usize,
    /// `[from, to, sent, ended, kind, text, reason for the loss]`. Only the newest rows are kept,
    /// so that a browser can still load the page.
    messages: VecDeque<Value>,
    in_flight: BTreeMap<CopyId, InFlight>,
    /// `[machine, time, role, term]`, at each change.
    roles: Vec<Value>,
    /// `[machine, time, last, durable, committed, applied, snapshot, terms]`: the log indexes, at
    /// each change. `terms` is the result of [`newest_terms`].
    cursors: VecDeque<Value>,
    /// `[start, end, text, machine]`.
    faults: Vec<Value>,
    /// For each fault that is not over: its number in the plan, and its index in `faults`.
    open_faults: BTreeMap<usize, usize>,
    /// `[client, machine, start, end, request, outcome]`.
    ops: VecDeque<Value>,
    open_ops: BTreeMap<u32, OpenOp>,
    /// `[time, text, machine]`: the transcript.
    lines: VecDeque<Value>,
    /// By machine: the state in its newest rows. A new row is added only when the state changes.
    last_recorded: Vec<RecordedState>,
    /// Whether older data was dropped.
    truncated: bool,
}

/// A message in flight. The network may duplicate a message, so each copy is tracked separately.
struct InFlight {
    from: Machine,
    to: Machine,
    sent: u64,
    arrives: u64,
    kind: &'static str,
    text: String,
}

/// A request of a client that has not ended.
struct OpenOp {
    client: u8,
    to: Machine,
    begun: u64,
    text: String,
}

/// The state of a machine in the newest rows of `roles` and `cursors`.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct RecordedState {
    role: &'static str,
    term: u64,
    /// The last, durable, committed, applied and snapshot index of the log.
    cursors: [u64; 5],
    /// The term of the last entry. If that entry is replaced, the term changes even if `cursors`
    /// stays the same.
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
    pub fn new(name: &str, plan: &Plan) -> Page {
        let machines = usize::from(plan.machine_count());
        let last_recorded = vec![RecordedState::default(); machines];
        let data = PageData { machines, last_recorded, ..PageData::default() };
        // The page shows the requests elsewhere, so leave them out of the plan's text.
        let without_ops = Plan { ops: Vec::new(), ..plan.clone() };
        Page {
            name: name.to_owned(),
            plan: without_ops.to_string(),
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
        let end = micros(summary.ended);
        for copy in std::mem::take(&mut data.in_flight).into_values() {
            let arrives = copy.arrives.min(end);
            data.record_message(&copy, arrives, "in flight");
        }
        for op in std::mem::take(&mut data.open_ops).into_values() {
            let OpenOp { client, to, begun, text } = op;
            data.ops.push_back(json!([client, to.0, begun, end, text, "open"]));
        }
        let failure = summary.failure.as_ref().map(|Violation { rule, what }| {
            let (name, words) = (format!("{rule:?}"), rule.what());
            let machine = first_machine_named(what);
            json!({ "rule": name, "words": words, "what": what, "time": end, "machine": machine })
        });
        let data = json!({
            "name": self.name, "plan": self.plan, "machines": data.machines, "end": end,
            "failure": failure, "truncated": data.truncated, "messages": data.messages,
            "roles": data.roles, "cursors": data.cursors, "faults": data.faults,
            "ops": data.ops, "lines": data.lines, "entries_drawn": ENTRIES_DRAWN,
        });
        // The data must not be able to end the script element that holds it.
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
            TraceEvent::On(machine, event) => match event {
                MachineEvent::Started { .. } | MachineEvent::Stepped | MachineEvent::Resumed => {
                    data.record_state(at, *machine, view);
                }
                // A second process could not lock the directory. The node itself keeps running.
                MachineEvent::Exited(Exit::Locked) => {}
                MachineEvent::Crashed | MachineEvent::Exited(_) => {
                    data.record_role(at, *machine, "down", 0);
                }
                MachineEvent::Paused => data.record_role(at, *machine, "paused", 0),
                MachineEvent::Delivered { copy, .. } => data.record_end(at, *copy, ""),
                _ => {}
            },
            TraceEvent::InFlight { copy, from, to, arrives, message } => {
                let text = transcript::line(event, view).unwrap_or_default();
                let (kind, arrives) = (message.body.kind(), micros(*arrives));
                let entry = InFlight { from: *from, to: *to, sent: at, arrives, kind, text };
                data.in_flight.insert(*copy, entry);
            }
            TraceEvent::Lost { copy: Some(copy), why, .. } => {
                data.record_end(at, *copy, loss_text(*why))
            }
            TraceEvent::Lost { copy: None, from, to, why } => {
                // The message was never in flight, so it is drawn as an arrow of 0.3 ms.
                let arrives = at + 300;
                let (kind, text) = ("lost", String::new());
                let copy = InFlight { from: *from, to: *to, sent: at, arrives, kind, text };
                data.record_message(&copy, arrives, loss_text(*why));
            }
            TraceEvent::OpBegun { op, planned, to, request } => {
                let text = format!("{request:?}");
                let open = OpenOp { client: planned.client, to: *to, begun: at, text };
                data.open_ops.insert(op.0, open);
            }
            TraceEvent::OpEnded { op, end, .. } => {
                let how = match end {
                    OpEnd::Answered { .. } => "answered",
                    OpEnd::NotApplied => "not applied",
                    OpEnd::Unknown => "unknown",
                };
                if let Some(OpenOp { client, to, begun, text }) = data.open_ops.remove(&op.0) {
                    data.ops.push_back(json!([client, to.0, begun, at, text, how]));
                    data.truncated |= drop_oldest_if_full(&mut data.ops);
                }
            }
            TraceEvent::Fault { number, fault, on } => {
                match data.open_faults.remove(number) {
                    // A fault that waits for a process state is reported when it begins to wait,
                    // and again when it fires. The second report ends the row of the first.
                    Some(place) => data.faults[place][1] = json!(at),
                    None => drop(data.open_faults.insert(*number, data.faults.len())),
                }
                data.faults.push(json!([at, at, fault.to_string(), on.map(|it| it.0)]));
            }
            TraceEvent::FaultOver { number } => {
                if let Some(place) = data.open_faults.remove(number) {
                    data.faults[place][1] = json!(at);
                }
            }
            TraceEvent::Held { .. }
            | TraceEvent::TaskStep { .. }
            | TraceEvent::LivenessPhase { .. }
            | TraceEvent::End => {}
        }
        let is_arrow = matches!(
            event,
            TraceEvent::InFlight { .. } | TraceEvent::On(_, MachineEvent::Delivered { .. })
        );
        if !is_arrow && let Some(line) = transcript::line(event, view) {
            data.lines.push_back(json!([at, line, event.machine().map(|it| it.0)]));
            data.truncated |= drop_oldest_if_full(&mut data.lines);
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
        let cursors =
            [last, log.durable(), log.committed(), log.applied(), snapshot].map(|index| index.0);
        let last_recorded = &mut self.last_recorded[usize::from(machine.0)];
        if (last_recorded.cursors, last_recorded.last_term) != (cursors, log.last().term.0) {
            (last_recorded.cursors, last_recorded.last_term) = (cursors, log.last().term.0);
            let terms = newest_terms(last, |index| log.term_at(index));
            let [last, durable, committed, applied, snapshot] = cursors;
            let row = json!([machine.0, at, last, durable, committed, applied, snapshot, terms]);
            self.cursors.push_back(row);
            self.truncated |= drop_oldest_if_full(&mut self.cursors);
        }
    }

    fn record_role(&mut self, at: u64, machine: Machine, role: &'static str, term: u64) {
        let last_recorded = &mut self.last_recorded[usize::from(machine.0)];
        if (last_recorded.role, last_recorded.term) != (role, term) {
            (last_recorded.role, last_recorded.term) = (role, term);
            self.roles.push(json!([machine.0, at, role, term]));
        }
    }

    /// Adds the row for a message that is no longer in flight. `lost` is as in `record_message`.
    fn record_end(&mut self, at: u64, copy: CopyId, lost: &str) {
        if let Some(copy) = self.in_flight.remove(&copy) {
            self.record_message(&copy, at, lost);
        }
    }

    /// Adds a row for a message that arrived or was lost at `ended`. `lost` is the reason for a
    /// loss, and empty for a delivered message.
    fn record_message(&mut self, copy: &InFlight, ended: u64, lost: &str) {
        let InFlight { from, to, sent, kind, text, .. } = copy;
        self.messages.push_back(json!([from.0, to.0, sent, ended, kind, text, lost]));
        self.truncated |= drop_oldest_if_full(&mut self.messages);
    }
}

/// The terms of the entries that are drawn: `[index, term]` for the first entry of each term.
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

fn loss_text(why: Loss) -> &'static str {
    match why {
        Loss::Link => "lost by the link",
        Loss::Cut => "the link is cut",
        Loss::Down => "the receiver is down",
        Loss::Reset => "the connection broke",
        Loss::Full => "the queue is full",
        Loss::Malformed => "refused by the codec",
        Loss::Foreign => "meant for another node or cluster",
    }
}

/// The first machine mentioned in the text of a violation. The last hex digit of a node id such as
/// `n2` is the number of its machine, even after a disk wipe has given the node a new id.
fn first_machine_named(what: &str) -> Option<u64> {
    let mut words = what.split(|c: char| !c.is_alphanumeric());
    words.find_map(|word| {
        let digits = word.strip_prefix(['n', 'm'])?;
        let radix = if word.starts_with('m') { 10 } else { 16 };
        let number = u64::from_str_radix(digits, radix).ok()?;
        // Words such as "need" look like ids too, so accept only valid machine numbers.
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
        let mut page = Page::new("test", &plan);
        let mut summary = run::run::<Kv>(plan);
        let what = "n1@2 commits 5@2 by count".to_owned();
        summary.failure = Some(Violation { rule: Rule::I11, what });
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
        let (_, page) = run::run_with_page::<Kv>(plan.parse().expect("a plan"), "triggered");
        let (_, rows) = page.split_once("\"faults\":").expect("the page has the faults");
        let mut rows = serde_json::Deserializer::from_str(rows).into_iter::<Vec<Value>>();
        let rows = rows.next().expect("a list").expect("valid JSON");
        let time = |row: usize, field: usize| rows[row][field].as_u64().expect("a time");
        assert_eq!((rows.len(), time(0, 0)), (2, 0));
        assert!(0 < time(0, 1) && time(0, 1) == time(1, 0) && time(1, 0) == time(1, 1));
    }

    #[test]
    fn the_page_has_the_run_and_loads_no_other_files() {
        let plan = r#"
            {"voters":3,"fault_phase":"2s"}
            {"at":"1s","fault":"crash","target":"leader","down":"100ms","after_disk_ops":0,"loss":"nothing"}
            {"at":"500ms","client":0,"request":"put","key":1,"size":3,"timeout":"1s"}
        "#;
        let plan = plan.parse().expect("a plan");
        let (summary, page) = run::run_with_page::<Kv>(plan, "</script> test");
        assert_eq!(summary.failure, None);
        assert!(page.contains("\"leader\"") && page.contains("crash target=leader"));
        assert!(!page.contains("</script> test"), "a name cannot end the script");
        assert!(!page.contains("http"), "nothing is loaded from elsewhere");
    }
}
