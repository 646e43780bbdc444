//! Several clusters share the keys.

mod carp_bad_days;
mod carp_belonging;
mod carp_cluster;
mod carp_identity;
mod carp_in_doubt;
mod carp_kills;
mod carp_leases;
mod carp_moves;
mod carp_restores;
mod carp_ring;
mod carp_three_clusters;
mod cli_moves;
mod every_route;
mod http_forwarded;
mod http_watches;
mod merged_revisions;
mod move_gate;
mod repeated_writes;
mod whole_answers;
