//! Only a run that fails counts as a broken promise.

use synod_simulator::batch::Summary;

#[test]
fn a_batch_that_shows_too_little_neither_passes_nor_has_broken_a_promise() {
    // None of these has taken any path.
    let verdict = |runs, short, failed| Summary { runs, short, failed, ..Summary::default() }.verdict();

    assert_eq!(verdict(499, 0, 0).status(), 0);
    assert_eq!(verdict(500, 1, 1).status(), 1);
    for (incomplete, reason) in [(verdict(500, 0, 0), "rare paths"), (verdict(499, 1, 0), "events")] {
        let text = incomplete.to_string();
        assert_eq!(incomplete.status(), 3);
        assert!(text.contains(reason) && !text.contains("promise"), "{text}");
    }
}
