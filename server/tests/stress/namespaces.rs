//! Repeated namespace moves while leaders are killed.

use crate::support::moves::move_under_load;

#[test]
fn namespace_moves_ten_times_while_leaders_are_killed() {
    move_under_load(5, 10, true);
}
