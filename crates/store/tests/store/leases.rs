//! Leases: keys go with theirs and with nothing else, and no lease lapses that was renewed.

mod trials;

#[test]
fn d22_keys_go_with_their_lease_and_with_nothing_else() {
    trials::random_calls();
}

#[test]
fn d24_a_lease_that_was_renewed_meanwhile_does_not_lapse() {
    trials::a_renewal_before_a_lapse();
}

#[test]
fn a_backup_has_leases_and_their_keys() {
    trials::a_backup();
}
