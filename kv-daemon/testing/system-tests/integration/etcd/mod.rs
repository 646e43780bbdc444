//! etcd's API, compared with a real etcd and used by its programs.

mod etcd_auth;
mod etcd_clusters;
mod etcd_comparison;
mod etcd_connections;
mod etcd_floods;
mod etcd_gateway;
mod etcd_locks;
mod etcd_logins;
mod etcd_operations;
mod etcd_programs;
mod etcd_range_stream;
mod etcd_restore;
mod etcd_way_back;
