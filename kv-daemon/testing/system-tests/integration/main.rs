//! The tests that need many nodes, root or other programs. They form one test program, so that shared
//! code is compiled and linked only once. Run a folder or a file with
//! `cargo test -p system-tests membership::`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "long runs print what they measure")]

mod access;
mod backups;
mod clients;
mod disks;
mod etcd;
mod faults;
mod limits;
mod manual;
mod members;
mod network;
mod releases;
mod sharding;
mod support;
mod web;
