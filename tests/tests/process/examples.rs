//! The client library's example programs, with a real cluster.

use std::process::{Command, Stdio};

use synod_tests::{Daemons, bin_dir};

const VISITORS: usize = 8;

#[tokio::test]
async fn visitors_who_come_at_once_are_all_counted() {
    let daemons = Daemons::formed("visits", (3, 1, 1)).await;
    let visit = |_| {
        let mut visitor = Command::new(bin_dir().join("examples/visits"));
        visitor.arg(&daemons.file).stdout(Stdio::piped()).spawn().unwrap()
    };
    let visitors: Vec<_> = (0..VISITORS).map(visit).collect();
    let output = tokio::task::spawn_blocking(|| {
        let output = visitors.into_iter().map(|visitor| visitor.wait_with_output().unwrap().stdout);
        output.map(|output| String::from_utf8(output).unwrap()).collect::<Vec<_>>()
    });
    let mut output = output.await.unwrap();
    output.sort();
    assert_eq!(output, (1..=VISITORS).map(|visit| format!("visit {visit}\n")).collect::<Vec<_>>());
}
