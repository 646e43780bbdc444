//! Clusters form, change their members, and report their state.

mod cluster;
mod debug_log;
mod identity;
mod join_cluster;
mod join_with_data;
mod late_members;
mod leader_priority;
mod membership;
mod membership_load;
mod one_cluster;
mod ordinary_mistakes;
mod problems;
mod slow_leader;
