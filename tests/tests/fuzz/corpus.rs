//! The inputs that `scripts/fuzz.sh` has found. Each target has one file in `corpus/`, with one
//! input per line in base64.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use base64::prelude::{BASE64_STANDARD, Engine};

/// Checks a target with its corpus, and then with random inputs or those of the fuzzer.
macro_rules! fuzz {
    ($target:literal, $test:expr $(,)?) => {{
        let test = $test;
        $crate::corpus::replay($target, include_str!(concat!("corpus/", $target, ".txt")), &test);
        bolero::check!().with_iterations($crate::RANDOM_INPUTS).for_each(test);
    }};
}
pub(crate) use fuzz;

pub(crate) fn replay(target: &str, corpus: &str, test: &dyn Fn(&[u8])) {
    // Without a corpus, a target would only seem to have been fuzzed.
    let inputs = corpus.lines().count();
    assert!((1..=150).contains(&inputs), "{target} has {inputs} inputs");

    for (number, line) in (1..).zip(corpus.lines()) {
        let input = BASE64_STANDARD.decode(line).unwrap();
        assert!(input.len() <= 1024, "line {number} of {target} has {} bytes", input.len());
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| test(&input))) {
            eprintln!("the input is line {number} of corpus/{target}.txt");
            resume_unwind(panic);
        }
    }
}
