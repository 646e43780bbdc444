//! The measurements. Each returns its section of the page: tables, their sizes, and what failed.

mod charts;
mod distance;
mod failover;
mod footprint;
mod idle;
mod kubernetes;
mod maintenance;
mod memory;
mod moves;
mod restart;
mod shapes;
mod sizes;
mod slow_leader;
mod throughput;
mod values;
mod watches;

use crate::options::Part;
use crate::{Result, Run};

pub(crate) async fn measure(part: Part, run: &Run) -> Result<String> {
    match part {
        Part::Throughput => throughput::measure(run).await,
        Part::Distance => distance::measure(run).await,
        Part::Sizes => sizes::measure(run).await,
        Part::Shapes => shapes::measure(run).await,
        Part::Kubernetes => kubernetes::measure(run).await,
        Part::Failover => failover::measure(run).await,
        Part::SlowLeader => slow_leader::measure(run).await,
        Part::Restart => restart::measure(run).await,
        Part::Footprint => footprint::measure(run).await,
        Part::Memory => memory::measure(run).await,
        Part::Watches => watches::measure(run).await,
        Part::Maintenance => maintenance::measure(run).await,
        Part::Moves => moves::measure(run).await,
        Part::Idle => idle::measure(run).await,
        Part::Values => values::measure(run).await,
    }
}
