//! S12: an acceptor whose journal is damaged or in use doesn't start, and says why.

use synod_client::{Client, Options};
use synod_protocol::AcceptorId;
use synod_tests::{Daemons, command, says};

const A1: AcceptorId = AcceptorId(1);

#[tokio::test]
async fn s12_an_acceptor_whose_journal_is_damaged_refuses_to_start_and_the_tools_say_where() {
    let mut daemons = Daemons::formed("damaged-journal", (3, 1, 1)).await;
    let client = Client::connect(daemons.cluster.clone(), Options::default());
    for number in 0..20 {
        client.put(format!("k{number}"), "v").await.unwrap();
    }
    daemons.kill(A1);
    // Formation has begun the second segment, in the format of the cluster version.
    let segment = daemons.data_dir(A1).join("segment-0000000000000002");
    let tool =
        |what: &str| command("synod-acceptor").args(["journal", what]).arg(daemons.data_dir(A1)).output();
    let sound = tool("verify").unwrap();
    assert_eq!(sound.status.code(), Some(0), "{sound:?}");
    let mut bytes = std::fs::read(&segment).unwrap();
    let written = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    // Not the first block: it is the segment's head. Damage there would be found too, but this test
    // is about the middle.
    let middle = (4096..).find(|at| *at >= written / 2 && bytes[*at] != 0).unwrap();
    bytes[middle] ^= 1;
    std::fs::write(&segment, &bytes).unwrap();
    let damaged = tool("verify").unwrap();
    assert_eq!(damaged.status.code(), Some(1), "{damaged:?}");
    says(&String::from_utf8_lossy(&damaged.stdout), &["segment-0000000000000002", "offset"]);
    daemons.start(A1);
    let (code, log) = daemons.ended(A1).await;
    assert_eq!(code, Some(3), "{log}");
    says(&log, &["segment-0000000000000002", "change --replace"]);
    assert_eq!(std::fs::read(&segment).unwrap(), bytes, "nothing is changed");
    client.put("after", "v").await.unwrap();
}

#[tokio::test]
async fn s12_two_acceptors_on_one_directory_the_second_is_refused_by_the_lock() {
    let mut daemons = Daemons::formed("one-directory", (3, 1, 1)).await;
    // The same acceptor is started again on another port. It must not even begin to listen.
    let mut second = daemons.daemon(A1.into(), &daemons.file, &daemons.data_dir(A1));
    second.args(["--listen", "127.0.0.1:0"]);
    let before = daemons.log(A1).len();
    let mut second = second.spawn().unwrap();
    let status = tokio::task::spawn_blocking(move || second.wait().unwrap()).await.unwrap();
    let log = daemons.log(A1)[before..].to_string();
    assert_eq!(status.code(), Some(1), "{log}");
    says(
        &log,
        &["in use by process", "Stop that process first", &daemons.data_dir(A1).display().to_string()],
    );
    assert!(daemons.status(A1).await.is_some(), "the first goes on");
    daemons.kill(A1);
    daemons.start(A1);
    daemons.wait_for("a1 to answer", async |daemons| daemons.status(A1).await).await;
}
