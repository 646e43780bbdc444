//! What the last release stored opens whole. The system tests open the data of the earlier ones.

use crate::support::releases::check_release;

#[test]
fn the_data_of_88186d2e_opens_whole() {
    check_release("88186d2e");
}
