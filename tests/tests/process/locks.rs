//! Locks, elections and leases on the command line, while their holders die.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, ChildStdout, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use synod_client::{Client, KeyRange, LeaseId};
use synod_tests::{Daemons, command};

use crate::command::synod;

const TTL: Duration = Duration::from_secs(2);

/// A `synod` command that goes on. It is killed when this is dropped.
struct Running {
    child: Child,
    lines: BufReader<ChildStdout>,
}

impl Running {
    fn start(daemons: &Daemons, arguments: &[&str]) -> Running {
        let mut command = command("synod");
        command.arg("--cluster").arg(&daemons.file).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        Running { child, lines }
    }

    /// The next line that it prints, and when.
    async fn line(mut self) -> (Running, String, Instant) {
        tokio::task::spawn_blocking(move || {
            let mut line = String::new();
            self.lines.read_line(&mut line).unwrap();
            (self, line.trim_end().to_string(), Instant::now())
        })
        .await
        .unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _gone = self.child.kill();
        let _waited = self.child.wait();
    }
}

/// The tickets of a wait queue: the lease of each, and its creation revision in etcd's API, in
/// order.
async fn tickets(client: &Client, line: &str) -> Vec<(LeaseId, u64)> {
    let mut list = client.list(KeyRange::prefix(format!("{line}/")));
    let mut tickets = Vec::new();
    while let Some(found) = list.next().await.unwrap() {
        let lease = std::str::from_utf8(&found.key[line.len() + 1..]).unwrap();
        let lease = u64::from_str_radix(lease, 16).unwrap().try_into().unwrap();
        tickets.push((LeaseId(lease), found.record.stamp.created.0 + 1));
    }
    tickets.sort_by_key(|(_, made)| *made);
    tickets
}

#[tokio::test]
async fn a_lock_whose_holder_is_killed_passes_on_after_its_lease_and_not_before() {
    let daemons = Daemons::formed("locks", (3, 2, 2)).await;
    let client = daemons.client();
    // The command prints its token, and goes on until its standard input closes.
    let lock = ["lock", "job", "--ttl", "2", "--", "sh", "-c", "echo $SYNOD_FENCING_TOKEN; exec cat"];
    let (mut first, first_token, _) = Running::start(&daemons, &lock).line().await;
    let second = Running::start(&daemons, &lock);
    let waiting =
        async |_: &Daemons| Some(tickets(&client, "job").await).filter(|tickets| tickets.len() == 2);
    let both = daemons.wait_for("somebody to wait for the lock", waiting).await;
    assert_eq!(both[0].1.to_string(), first_token, "the token differs from an etcd client's");

    // The holder lives, so its lease does too. This renewal is the last but for the holder's own.
    let renewed = Instant::now();
    assert_eq!(client.renew(&[both[0].0]).await.unwrap(), [], "a lease ended though its holder lives");
    first.child.kill().unwrap();
    let (mut second, second_token, passed_on) = second.line().await;
    assert!(passed_on - renewed >= TTL, "D24: the lock passed on {:?} after a renewal", passed_on - renewed);
    assert_eq!(second_token, both[1].1.to_string(), "fencing tokens rise");
    assert_eq!(tickets(&client, "job").await, both[1..]);
    println!("a lock with a lease of {TTL:?} passed on after {:?}", passed_on - renewed);

    // A command's exit code is passed on. Its end passes the lock on at once.
    drop(second.child.stdin.take());
    let free = synod(&daemons.file, &["lock", "job", "--", "sh", "-c", "exit 7"], b"").await;
    assert_eq!(free.status.code(), Some(7), "{free:?}");
    assert_eq!(tickets(&client, "job").await, [], "nobody holds it any more");
}

#[tokio::test]
async fn a_holder_that_was_paused_for_too_long_ends_its_command() {
    let daemons = Daemons::formed("paused-lock", (3, 2, 2)).await;
    let lock = ["lock", "job", "--ttl", "2", "--", "sh", "-c", "echo $SYNOD_FENCING_TOKEN; exec cat"];
    let (mut first, first_token, _) = Running::start(&daemons, &lock).line().await;
    let signal = |signal| kill_process(Pid::from_child(&first.child), signal).unwrap();
    signal(Signal::STOP);
    let (_second, second_token, _) = Running::start(&daemons, &lock).line().await;
    assert!(second_token.parse::<u64>().unwrap() > first_token.parse().unwrap(), "fencing tokens rise");
    signal(Signal::CONT);
    // To wait for a process closes its standard input, and then its command would end by itself.
    let _open = first.child.stdin.take();
    let status = tokio::task::spawn_blocking(move || first.child.wait().unwrap()).await.unwrap();
    assert_eq!(status.code(), Some(75), "it says that the lock was lost");
}

#[tokio::test]
async fn a_lease_takes_its_keys_with_it_and_candidates_lead_in_turn() {
    let daemons = Daemons::formed("leases", (3, 2, 2)).await;
    let run = async |arguments: &[&str]| {
        let output = synod(&daemons.file, arguments, b"").await;
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap().trim_end().to_string())
    };
    let (_, lease) = run(&["lease", "grant", "1000"]).await;
    assert_eq!(run(&["put", "--lease", &lease, "service/1", "here"]).await.0, 0);
    assert_eq!(run(&["lease", "list"]).await, (0, format!("{lease}\tttl 1000 s\t1 keys")));
    assert_eq!(run(&["lease", "revoke", &lease]).await.0, 0);
    assert_eq!(run(&["get", "service/1"]).await.0, 1, "the key ended with its lease");
    assert_eq!(run(&["put", "--lease", &lease, "service/1", "here"]).await.0, 1, "the lease has ended");

    let (mut one, printed, _) =
        Running::start(&daemons, &["elect", "boss", "one", "--ttl", "2"]).line().await;
    assert!(printed.ends_with("\tone"), "{printed}");
    let (observer, seen, _) = Running::start(&daemons, &["elect", "boss"]).line().await;
    assert_eq!(seen, printed);
    let two = Running::start(&daemons, &["elect", "boss", "two", "--ttl", "2"]);
    one.child.kill().unwrap();
    let (_two, printed, _) = two.line().await;
    assert!(printed.ends_with("\ttwo"), "{printed}");
    let (mut observer, seen, _) = observer.line().await;
    assert_eq!(seen, printed);
    observer.child.kill().unwrap();
    assert_eq!(observer.lines.read_to_end(&mut Vec::new()).unwrap(), 0);
}
