//! Runs a plan with an application, and checks the rules of Raft and those of the application.

use crate::app::App;
use crate::app::simple::SimpleApp;
use crate::observers::Observer;
use crate::observers::html::Page;
use crate::observers::summary::RunSummary;
use crate::observers::transcript::Transcript;
use crate::plan::Plan;
use crate::world::{AppDrills, World};

/// An application with checkers of its own.
pub trait CheckedApp: App {
    /// Observers that check the answers to clients. They must not rely on the events about
    /// messages, steps and log writes. [`Observer`] explains which observers get those events.
    #[doc(hidden)]
    fn checkers() -> Vec<Box<dyn Observer<Self>>> {
        Vec::new()
    }
    /// Runs the drills that only this application has.
    #[doc(hidden)]
    fn drills() -> Option<AppDrills<Self>> {
        None
    }
}

impl<S: SimpleApp> CheckedApp for S {}

/// Runs the plan.
pub fn run<A: CheckedApp>(plan: Plan) -> RunSummary {
    build_world::<A>(plan).run()
}

/// Runs the plan as [`run`] does, but with tracing: every node describes its decisions as text. The
/// text is not printed. Tracing must not change the result of the run.
pub fn run_with_silent_tracing<A: CheckedApp>(plan: Plan) -> RunSummary {
    build_traced_world::<A>(plan).run()
}

/// Runs the plan as [`run`] does, and prints everything that happens.
pub fn run_with_transcript<A: CheckedApp>(plan: Plan) -> RunSummary {
    let mut world = build_traced_world::<A>(plan);
    world.add_observer(Box::new(Transcript::default()));
    world.run()
}

/// Runs the plan as [`run`] does, and also returns an HTML page that shows the run. `name` is the
/// page's title.
pub fn run_with_html_page<A: CheckedApp>(plan: Plan, name: &str) -> (RunSummary, String) {
    let mut page = Page::new(name, plan.clone());
    let mut world = build_traced_world::<A>(plan);
    world.add_observer(Box::new(page.observer()));
    let summary = world.run();
    let html = page.html(&summary);
    (summary, html)
}

/// Builds the simulation of the plan, including the checkers of the application.
fn build_world<A: CheckedApp>(mut plan: Plan) -> World<A> {
    if A::IS_EMBEDDED {
        plan.add_rises(A::LEVEL_MAX);
    }
    let mut world = World::new(plan);
    world.app_drills = A::drills();
    A::checkers().into_iter().for_each(|checker| world.add_checker(checker));
    world
}

/// Like `build_world`, but the nodes also describe their decisions as text.
fn build_traced_world<A: CheckedApp>(plan: Plan) -> World<A> {
    let mut world = build_world(plan);
    world.enable_tracing();
    world
}
