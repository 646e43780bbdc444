//! Damaged, full, vanished and outdated disks.

mod changing_machine;
mod damage;
mod data_files;
mod healing;
mod last_copies;
mod lost_values;
mod no_inodes;
mod no_space;
mod old_copies;
mod own_files;
pub mod value_files;
