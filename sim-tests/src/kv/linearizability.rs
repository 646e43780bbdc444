//! Searches for a linearization with the algorithm of Wing, Gong and Lowe.
//!
//! A history is linearizable if its operations have an order with two properties: an operation that
//! ended before another began comes first, and a [`Model`] that executes them in that order gives
//! the recorded answers (Wing & Gong 1993). The search extends an order call by call and
//! backtracks. It remembers every pair of (set of operations, state) that it has reached, because a
//! second visit would have the same result (Lowe 2017).
//!
//! A *call* is an operation together with its times. A call is *ended* if it has an end time, and
//! *open* otherwise. The outcome of an open call is unknown: it may take effect at any time after
//! it began, or never. Open calls can make a search very long, so the search takes these shortcuts:
//!
//! - An open call is never added to the order if it changes nothing.
//! - Of several equal open calls, only the first is tried: they are interchangeable.
//! - Using more open calls to reach the same point cannot help. Suppose that order A has failed,
//!   and order B reaches the same state with the same ended calls. If B has used every open call
//!   that A used, B has no choice left that A did not have. So B is abandoned.
//! - Every ended call must get a place in the order. So an order is abandoned as soon as one of the
//!   remaining ended calls can no longer get its recorded answer
//!   ([`Model::is_answer_unreachable`]).
//! - If an ended, read-only call can come next and gets its recorded answer, no other call is tried
//!   at that position. This loses nothing: a valid order that has the read-only call later stays
//!   valid if that call is moved to the earlier position.
//! - Calls are tried in the order of [`Call::order_hint`].
//!
//! The search is limited by a number of steps and not by time, so its result depends only on the
//! history.

use std::collections::BTreeMap;

use crate::rng::Rng;

/// How an object behaves if operations are executed one after the other.
pub trait Model {
    /// Everything on which later answers depend.
    type State: Clone + Ord;
    /// A request, together with its answer if it got one.
    type Op: PartialEq;

    /// The state before the first operation.
    fn initial(&self) -> Self::State;

    /// Adds to `next_states` every state that can result if the operation runs in `state` and gives
    /// its recorded answer. Adds none if that answer is impossible. For an operation without an
    /// answer, adds the states for all possible answers.
    fn step(&self, state: &Self::State, op: &Self::Op, next_states: &mut Vec<Self::State>);

    /// Whether the operation changes nothing in any state. Its answer can still be impossible in
    /// some states.
    fn is_read_only(&self, op: &Self::Op) -> bool;

    /// Whether the operation's recorded answer is impossible in this state and in all later ones.
    /// This lets the search give up early. It is always correct to return false.
    fn is_answer_unreachable(&self, _state: &Self::State, _op: &Self::Op) -> bool {
        false
    }
}

/// One operation of a history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call<Op> {
    pub op: Op,
    /// The time at which the call began. The clock may be a logical one, but must advance whenever
    /// a call begins or ends.
    pub begin: u64,
    /// The time at which the call ended. `None` for an open call, whose outcome is unknown.
    pub end: Option<u64>,
    /// Of several possible calls, the one with the smallest hint is tried first. This changes only
    /// the duration of the search, not its result.
    pub order_hint: u64,
}

/// What the search found. Calls are given as indexes in the slice that was searched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SearchResult {
    pub verdict: Verdict,
    /// The valid order, or the longest partial one.
    pub order: Vec<usize>,
    /// The ended calls whose begin and end times would allow them to follow the partial `order`.
    pub next_candidates: Vec<usize>,
    /// How many steps of the model the search took.
    pub steps: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Linearizable,
    NotLinearizable,
    /// The search reached its limit of steps without finding an order. This counts as a failure.
    StepLimit,
}

/// Searches for a valid order of the calls, with at most this many steps of the model.
pub fn search<M: Model>(model: &M, calls: &[Call<M::Op>], steps_max: u64) -> SearchResult {
    Search::new(model, calls).run(steps_max)
}

struct Search<'a, M: Model> {
    model: &'a M,
    calls: &'a [Call<M::Op>],
    /// The ended calls that are not in the order.
    unordered: UnorderedCalls,
    /// The open calls, in groups of equal calls; see [`group_equal_open_calls`].
    open_groups: Vec<Vec<usize>>,
    /// For each group: the hints of its calls, sorted. The calls of a group are interchangeable, so
    /// the n-th call that is taken from a group simply gets the n-th smallest hint.
    group_hints: Vec<Vec<u64>>,
    /// How many calls of each group are in the order.
    used_by_group: Vec<u32>,
    /// The order that is being built, as a stack. Each position has a call, except the last one,
    /// for which the search is choosing a call.
    positions: Vec<Position<M::State>>,
    /// A hash of the set of ended calls in the order.
    ended_calls_hash: u128,
    /// The points that the search has reached, so that it does not explore them twice. The key is
    /// (`ended_calls_hash`, state). The value has one copy of `used_by_group` per visit, which says
    /// which open calls that visit had used.
    visited: BTreeMap<(u128, M::State), Vec<Vec<u32>>>,
    steps: u64,
    /// The longest order that could not be continued.
    longest_order: Vec<usize>,
    /// The ended calls whose begin and end times would allow them to follow `longest_order`.
    next_candidates: Vec<usize>,
}

/// A position in the order.
struct Position<S> {
    /// The state before this position.
    state: S,
    /// The calls that are still to be tried here, the most promising one last.
    candidates: Vec<Candidate>,
    /// The call that is being tried at this position.
    current_call: Option<Candidate>,
    /// The states after the current call that are still to be tried.
    next_states: Vec<S>,
}

/// A call that may come next in the order.
#[derive(Clone, Copy)]
struct Candidate {
    /// The index in `Search::calls`.
    call: usize,
    /// For an open call: its index in `Search::open_groups`.
    group: Option<usize>,
}

impl<'a, M: Model> Search<'a, M> {
    fn new(model: &'a M, calls: &'a [Call<M::Op>]) -> Search<'a, M> {
        let open_groups = group_equal_open_calls(calls);
        let sorted_hints = |group: &Vec<usize>| {
            let mut hints: Vec<u64> = group.iter().map(|&call| calls[call].order_hint).collect();
            hints.sort_unstable();
            hints
        };
        let mut search = Search {
            model,
            calls,
            unordered: UnorderedCalls::new(calls),
            used_by_group: vec![0; open_groups.len()],
            group_hints: open_groups.iter().map(sorted_hints).collect(),
            open_groups,
            positions: Vec::new(),
            ended_calls_hash: 0,
            visited: BTreeMap::new(),
            steps: 0,
            longest_order: Vec::new(),
            next_candidates: Vec::new(),
        };
        search.push_position(model.initial());
        search
    }

    fn run(mut self, steps_max: u64) -> SearchResult {
        let verdict = self.find_order(steps_max);
        if verdict == Verdict::Linearizable {
            (self.longest_order, self.next_candidates) = (self.order(), Vec::new());
        }
        let Search { longest_order: order, next_candidates, steps, .. } = self;
        SearchResult { verdict, order, next_candidates, steps }
    }

    fn find_order(&mut self, steps_max: u64) -> Verdict {
        while !self.unordered.is_empty() {
            if steps_max <= self.steps {
                self.remember_if_longest();
                return Verdict::StepLimit;
            }
            if let Some(next_state) = self.fill_position() {
                self.push_position(next_state);
                continue;
            }
            // No call fits here: remove the previous call and try another one.
            self.remember_if_longest();
            self.positions.pop();
            if self.positions.is_empty() {
                return Verdict::NotLinearizable;
            }
            self.backtrack();
        }
        Verdict::Linearizable
    }

    /// Adds an empty position to the order, with its candidates.
    fn push_position(&mut self, state: M::State) {
        let reversed_hint = |it: &Candidate| {
            std::cmp::Reverse(match it.group {
                Some(group) => self.group_hints[group][self.used_by_group[group] as usize],
                None => self.calls[it.call].order_hint,
            })
        };
        let mut candidates = Vec::new();
        let first_end = self.unordered.first_end();
        for (group, calls) in self.open_groups.iter().enumerate().rev() {
            if let Some(&call) = calls.get(self.used_by_group[group] as usize)
                && first_end.is_some_and(|end| self.calls[call].begin <= end)
            {
                candidates.push(Candidate { call, group: Some(group) });
            }
        }
        candidates
            .extend(self.unordered.possible_next().map(|call| Candidate { call, group: None }));
        candidates.sort_by_key(reversed_hint);
        let is_answer_unreachable =
            |call: usize| self.model.is_answer_unreachable(&state, &self.calls[call].op);
        if self.unordered.possible_next().any(is_answer_unreachable) {
            candidates.clear();
        }
        self.positions.push(Position {
            state,
            candidates,
            current_call: None,
            next_states: Vec::new(),
        });
    }

    /// Fills the last position with a call that leads to a (set of calls, state) pair not yet
    /// visited. Returns the state after that call, or `None` if no such call is left.
    fn fill_position(&mut self) -> Option<M::State> {
        let position = self.positions.last_mut().expect("there is a position to fill");
        loop {
            if let (Some(candidate), Some(next_state)) =
                (position.current_call, position.next_states.pop())
            {
                let new_hash = match candidate.group {
                    Some(group) => {
                        self.used_by_group[group] += 1;
                        self.ended_calls_hash
                    }
                    None => self.ended_calls_hash ^ hash_of(candidate.call),
                };
                let visits = self.visited.entry((new_hash, next_state.clone())).or_default();
                let used_subset_of_open_calls = |earlier: &Vec<u32>| {
                    earlier.iter().zip(&self.used_by_group).all(|(a, b)| a <= b)
                };
                if visits.iter().any(used_subset_of_open_calls) {
                    if let Some(group) = candidate.group {
                        self.used_by_group[group] -= 1;
                    }
                    continue;
                }
                visits.push(self.used_by_group.clone());
                self.ended_calls_hash = new_hash;
                if candidate.group.is_none() {
                    self.unordered.remove(candidate.call);
                }
                return Some(next_state);
            }
            let candidate = position.candidates.pop()?;
            let op = &self.calls[candidate.call].op;
            self.steps += 1;
            self.model.step(&position.state, op, &mut position.next_states);
            position.current_call = Some(candidate);
            if candidate.group.is_some() {
                // A call without an answer that changes nothing does not help to explain other
                // answers.
                position.next_states.retain(|next| *next != position.state);
            } else if self.model.is_read_only(op) && position.next_states.contains(&position.state)
            {
                // A read that fits here is the only call worth trying (see the module comment).
                position.next_states.clear();
                position.next_states.push(position.state.clone());
                position.candidates.clear();
            }
        }
    }

    /// Removes the last call from the order.
    fn backtrack(&mut self) {
        let position = self.positions.last().expect("the order is not empty");
        let candidate = position.current_call.expect("all positions but the last are filled");
        match candidate.group {
            Some(group) => self.used_by_group[group] -= 1,
            None => {
                self.ended_calls_hash ^= hash_of(candidate.call);
                self.unordered.put_back(candidate.call);
            }
        }
    }

    fn order(&self) -> Vec<usize> {
        let filled = &self.positions[..self.positions.len() - 1];
        filled.iter().filter_map(|position| position.current_call).map(|it| it.call).collect()
    }

    fn remember_if_longest(&mut self) {
        if self.longest_order.len() < self.positions.len() - 1 || self.next_candidates.is_empty() {
            self.longest_order = self.order();
            self.next_candidates = self.unordered.possible_next().collect();
        }
    }
}

/// The ended calls that are not in the order yet, as a list of start and end events sorted by time.
/// This is a doubly linked list, so a call can be removed and put back in constant time. Calls must
/// be put back in the reverse order of their removal.
struct UnorderedCalls {
    /// Sorted by time. The list is circular: the first element is a sentinel, which comes before
    /// the earliest event and after the latest one.
    events: Vec<Event>,
    /// The indexes of the start and end events of each call.
    events_of_call: Vec<(usize, usize)>,
}

#[derive(Clone, Copy)]
struct Event {
    time: u64,
    call: usize,
    is_end: bool,
    previous: usize,
    next: usize,
}

const SENTINEL: usize = 0;

impl UnorderedCalls {
    fn new<Op>(calls: &[Call<Op>]) -> UnorderedCalls {
        let event =
            |time, call, is_end| Event { time, call, is_end, previous: SENTINEL, next: SENTINEL };
        let mut events = vec![event(0, usize::MAX, false)];
        for (at, call) in calls.iter().enumerate() {
            if let Some(end) = call.end {
                assert!(call.begin < end, "a call must begin before it ends");
                events.push(event(call.begin, at, false));
                events.push(event(end, at, true));
            }
        }
        // At equal times, starts sort before ends, so that the calls count as overlapping.
        events[1..].sort_by_key(|it| (it.time, it.is_end));

        let mut events_of_call = vec![(SENTINEL, SENTINEL); calls.len()];
        let count = events.len();
        for (at, event) in events.iter_mut().enumerate() {
            event.previous = (at + count - 1) % count;
            event.next = (at + 1) % count;
            match (at, event.is_end) {
                (SENTINEL, _) => {}
                (_, false) => events_of_call[event.call].0 = at,
                (_, true) => events_of_call[event.call].1 = at,
            }
        }
        UnorderedCalls { events, events_of_call }
    }

    fn is_empty(&self) -> bool {
        self.events[SENTINEL].next == SENTINEL
    }

    /// The calls in this list that began no later than `first_end`. Each of them may come next in
    /// the order, because no other call in the list ended before it began.
    fn possible_next(&self) -> impl Iterator<Item = usize> {
        self.events_by_time().take_while(|event| !event.is_end).map(|event| event.call)
    }

    /// The earliest end time of a call in this list.
    fn first_end(&self) -> Option<u64> {
        self.events_by_time().find(|event| event.is_end).map(|event| event.time)
    }

    fn events_by_time(&self) -> impl Iterator<Item = &Event> {
        let next_index = |at: usize| Some(self.events[at].next).filter(|&at| at != SENTINEL);
        std::iter::successors(next_index(SENTINEL), move |&at| next_index(at))
            .map(|at| &self.events[at])
    }

    fn remove(&mut self, call: usize) {
        let (begin, end) = self.events_of_call[call];
        for at in [begin, end] {
            let Event { previous, next, .. } = self.events[at];
            self.events[previous].next = next;
            self.events[next].previous = previous;
        }
    }

    fn put_back(&mut self, call: usize) {
        let (begin, end) = self.events_of_call[call];
        for at in [end, begin] {
            let Event { previous, next, .. } = self.events[at];
            self.events[previous].next = at;
            self.events[next].previous = at;
        }
    }
}

/// The open calls, grouped by equality. Each group is sorted by start time.
fn group_equal_open_calls<Op: PartialEq>(calls: &[Call<Op>]) -> Vec<Vec<usize>> {
    let mut groups: Vec<Vec<usize>> = Vec::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.end.is_none()) {
        match groups.iter_mut().find(|group| calls[group[0]].op == call.op) {
            Some(group) => group.push(at),
            None => groups.push(vec![at]),
        }
    }
    for group in &mut groups {
        group.sort_by_key(|&at| calls[at].begin);
    }
    groups
}

/// The hash of a call. The hash of a set of calls is the XOR of their hashes. A collision within a
/// search has a probability below 2^-80, and could only make the search miss a valid order.
fn hash_of(call: usize) -> u128 {
    let mut rng = Rng::new(call as u64);
    u128::from(rng.bits()) << 64 | u128::from(rng.bits())
}
