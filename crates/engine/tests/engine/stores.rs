//! The data directory of a learner with the disk engine: which stores are removed, and when.

mod scenarios;

use crate::support;

#[test]
fn i16_a_store_is_removed_only_once_another_has_the_state() {
    scenarios::a_state_that_follows_another();
}

#[test]
fn i16_what_a_crash_left_of_a_longer_owner_is_no_part_of_the_next_one() {
    scenarios::an_owner_after_a_longer_one();
}

#[test]
fn s11_no_checkpoint_goes_to_a_directory_that_has_replaced_the_locked_one() {
    scenarios::a_copy_in_place_of_the_directory();
}

#[test]
fn foreign_files_are_passed_over_and_stay() {
    scenarios::foreign_files();
}
