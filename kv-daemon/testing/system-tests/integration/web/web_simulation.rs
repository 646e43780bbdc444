//! Tests the HTML page that the simulator writes for a failing seed. That page draws the logs with
//! the same code as the daemon's web page.

use raft_core::prelude::*;
use raft_core::typed::Typed;
use sim_tests::Simulated;
use sim_tests::plan::generate;
use sim_tests::run::run_with_html_page;

use crate::support::browser::Browser;
use crate::support::sandbox::Sandbox;

/// A state machine that counts booked seats. It has a deliberate bug: it accepts bookings even when
/// all 100 seats are taken.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
struct BookedSeats(u64);

impl TypedState for BookedSeats {
    type Command = u64;
    type Reply = ();

    fn apply(&mut self, seat_count: u64) {
        self.0 += seat_count;
    }
}

impl Simulated for BookedSeats {
    fn command(random: u64) -> u64 {
        random % 5
    }

    fn check(&self) -> Result<(), String> {
        if self.0 <= 100 { Ok(()) } else { Err(format!("overbooked: {self:?}")) }
    }
}

#[test]
fn the_page_of_a_failing_seed_draws_the_logs_at_any_time() {
    let Some(browser) = Browser::start() else { return };
    let plan =
        (1..).map(generate).find(|plan| (plan.machine_count(), plan.voters) == (3, 3)).unwrap();
    let name = format!("seed {}", plan.seed);
    let (summary, page) = run_with_html_page::<Typed<BookedSeats>>(plan, &name);
    assert!(summary.failure.is_some(), "the simulation finds the bug");
    let sandbox = Sandbox::new();
    std::fs::write(sandbox.path("run.html"), page).unwrap();

    let tab = browser.open(&format!("file://{}", sandbox.path("run.html").display()));
    tab.resize(1200, 800);
    tab.wait_text("#failure", "overbooked");
    tab.wait_count(".log", 3);
    tab.wait_text(".log .entry.applied", "term");
    tab.check_width_and_screenshot("simulation");
    let logs_at_failure = tab.text("#nodes");
    // `#map` is an overview of the whole run. A click on it shows the logs at another time.
    tab.click("#map", "");
    tab.wait_for(&format!("nodes.innerText != {}", serde_json::json!(logs_at_failure)));
    browser.assert_clean_console(&[]);
}
