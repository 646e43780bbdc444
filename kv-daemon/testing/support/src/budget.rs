//! Limits how many nodes the tests of a program run at once, so that they do not starve each other.
//!
//! A test waits for its share once, before its first node, and keeps it until its thread ends. If it
//! needs more later, it overdraws the budget: two tests that waited with a share would wait for each
//! other. The fixtures reserve their own nodes, so a test calls this module only if it starts
//! several fixtures, if it has to run alone, or if something expires before its first node starts.

use std::cell::RefCell;
use std::sync::{Condvar, Mutex};
use std::thread;

const NODES_PER_CORE: usize = 8;
/// The clients of a single node need about as much as that node.
const SHARE_MIN: usize = 2;

static RESERVED: Mutex<usize> = Mutex::new(0);
static RELEASED: Condvar = Condvar::new();

thread_local! {
    static SHARE: RefCell<Share> = const { RefCell::new(Share(0)) };
}

struct Share(usize);

/// Says that this test runs this many nodes at once.
pub fn reserve(node_count: usize) {
    // A thread that a test has started must not wait for that test. Only tests have such names.
    if !thread::current().name().is_some_and(|name| name.contains("::")) {
        return;
    }
    let nodes_max = nodes_max();
    let node_count = node_count.clamp(SHARE_MIN, nodes_max);
    SHARE.with_borrow_mut(|Share(held)| {
        // Small tests overtake large ones, which therefore run last. In the order of their arrival,
        // each large one would leave the machine idle until the slowest test before it has ended.
        let has_to_wait = |reserved: &mut usize| *held == 0 && nodes_max < *reserved + node_count;
        let mut reserved = RELEASED.wait_while(RESERVED.lock().unwrap(), has_to_wait).unwrap();
        let added = node_count.saturating_sub(*held);
        *reserved += added;
        *held += added;
    });
}

/// Reserves the whole budget, for a test that keeps the processor busy or that needs the nodes to
/// meet their own deadlines.
pub fn run_alone() {
    let held = SHARE.with_borrow(|share| share.0);
    assert!([0, nodes_max()].contains(&held), "`run_alone` must come before the first node");
    reserve(usize::MAX);
}

fn nodes_max() -> usize {
    NODES_PER_CORE * thread::available_parallelism().map_or(1, usize::from)
}

impl Drop for Share {
    fn drop(&mut self) {
        *RESERVED.lock().unwrap() -= self.0;
        RELEASED.notify_all();
    }
}
