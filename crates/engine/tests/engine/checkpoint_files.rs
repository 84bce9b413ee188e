//! Checkpoint files on a disk in memory that loses power, fails, fills up or changes bits, and on a
//! real disk.

mod directories;
mod scenarios;

#[test]
fn i16_power_loss_at_every_operation_leaves_what_was_synced() {
    scenarios::every_power_loss();
}

#[test]
fn s3_a_failure_at_every_operation_leaves_what_was_synced() {
    scenarios::every_failure();
}

#[test]
fn i12_every_cut_and_every_changed_bit_is_found_and_quarantined() {
    scenarios::every_damage();
}

#[test]
fn i12_a_new_header_with_an_old_body_is_noticed() {
    scenarios::a_stale_body();
}

#[test]
fn a_full_disk_gives_up_one_checkpoint_and_nothing_else() {
    scenarios::every_full_disk();
}

#[test]
fn i14_many_checkpoints_take_a_few_times_the_state() {
    scenarios::many_checkpoints();
}

#[test]
fn i12_a_renamed_corrupt_checkpoint_is_never_overwritten() {
    scenarios::two_damaged_checkpoints();
}

#[test]
fn files_that_build_on_a_corrupt_one_are_rejected_in_one_pass() {
    scenarios::a_corrupt_base();
}

#[test]
fn i14_small_checkpoints_of_a_large_state_are_small_and_make_few_files() {
    scenarios::small_checkpoints();
}
