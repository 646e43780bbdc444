//! Runs a plan with an application, and checks the rules of Raft and those of the application.

use crate::app::App;
use crate::app::simple::SimpleApp;
use crate::observers::Observer;
use crate::observers::html::Page;
use crate::observers::summary::RunSummary;
use crate::observers::transcript::Transcript;
use crate::plan::Plan;
use crate::world::World;

/// An application with checkers of its own.
pub trait Checked: App {
    /// Observers that check the answers to clients. They must not rely on the events about
    /// messages, steps and log writes; see [`Observer`].
    fn checkers() -> Vec<Box<dyn Observer<Self>>> {
        Vec::new()
    }
}

impl<S: SimpleApp> Checked for S {}

/// Runs the plan.
pub fn run<A: Checked>(plan: Plan) -> RunSummary {
    world::<A>(plan).run()
}

/// Runs the plan as [`run`] does, and lets every node describe its decisions as text, which is not
/// printed. This must not change the result of the run.
pub fn run_with_tracing<A: Checked>(plan: Plan) -> RunSummary {
    traced_world::<A>(plan).run()
}

/// Runs the plan as [`run`] does, and prints everything that happens.
pub fn run_with_transcript<A: Checked>(plan: Plan) -> RunSummary {
    let mut world = traced_world::<A>(plan);
    world.add_observer(Box::new(Transcript::default()));
    world.run()
}

/// Runs the plan as [`run`] does, and also returns an HTML page that shows the run. `name` is the
/// page's title.
pub fn run_with_page<A: Checked>(plan: Plan, name: &str) -> (RunSummary, String) {
    let mut page = Page::new(name, &plan);
    let mut world = traced_world::<A>(plan);
    world.add_observer(Box::new(page.observer()));
    let summary = world.run();
    let html = page.html(&summary);
    (summary, html)
}

/// Builds the simulation of the plan, including the checkers of the application.
fn world<A: Checked>(plan: Plan) -> World<A> {
    let mut world = World::new(plan);
    A::checkers().into_iter().for_each(|checker| world.add_observer(checker));
    world
}

/// Like `world`, but the nodes also describe their decisions as text.
fn traced_world<A: Checked>(plan: Plan) -> World<A> {
    let mut world = world(plan);
    world.enable_tracing();
    world
}
