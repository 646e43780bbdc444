//! What a release stored opens whole. The files are in `kv-daemon/tests/releases`, whose README says
//! what they are and how to add those of a new release.

mod ac9c422;
mod in_process;
mod levels;
mod old_data;
mod sharded_upgrade;
mod upgrade;

use crate::support::releases::check_release;

#[test]
fn the_data_of_ac9c422_opens_whole() {
    check_release("ac9c422");
}

#[test]
fn the_data_of_21019b6f_opens_whole() {
    check_release("21019b6f");
}

#[test]
fn the_data_of_77395765_opens_whole() {
    check_release("77395765");
}

#[test]
fn the_data_of_dfcdcbaa_opens_whole() {
    check_release("dfcdcbaa");
}

#[test]
fn the_data_of_543f868e_opens_whole() {
    check_release("543f868e");
}

#[test]
fn the_data_of_78cc112d_opens_whole() {
    check_release("78cc112d");
}

#[test]
fn the_data_of_88186d2e_opens_whole() {
    check_release("88186d2e");
}
