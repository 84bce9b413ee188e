//! The gateway answers as etcd does: to written calls whose answers a real etcd gave, and to random
//! ones beside a real etcd, where one is installed. `moving` has the migration from an etcd and
//! back.

mod compaction;
mod edges;
mod fair_scheduling;
mod fields;
mod memory;
mod moving;
mod outages;
mod parts;
pub(crate) mod program;
mod random;
mod standing_in;
mod users;

use std::collections::BTreeMap;

use serde_json::{Value, json};
use synod_tests::Daemons;

use crate::etcd::Etcd;
use crate::json_client::{JsonClient, Stream};
use program::Gateway;

/// Calls, and what a real etcd answers, a line for each call.
const PLAYS: [(&str, &str); 2] = [
    (include_str!("gateway/statements.txt"), include_str!("gateway/answers.jsonl")),
    (include_str!("gateway/statements-of-users.txt"), include_str!("gateway/answers-to-users.jsonl")),
];

/// Plays the statements. Returns each call with its answer.
async fn play<'a>(server: &JsonClient, statements: &'a str) -> Vec<(&'a str, Value)> {
    let mut streams: BTreeMap<&str, Stream> = BTreeMap::new();
    let mut answers = Vec::new();
    let mut token = String::new();
    for line in statements.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let mut words = line.splitn(3, ' ');
        let (call, what) = (words.next().unwrap(), words.next().unwrap());
        match (call, words.next()) {
            ("watch", Some(create)) => {
                let stream = server.open_as(&token, "watch", serde_json::from_str(create).unwrap()).await;
                streams.insert(what, stream);
            }
            ("hear", None) => {
                let stream = streams.get_mut(what).unwrap_or_else(|| panic!("{what} isn't open"));
                answers.push((line, stream.next().await));
            }
            ("as", None) => token.clear(),
            ("as", Some(password)) => {
                let answer =
                    server.ask("auth/authenticate", json!({ "name": what, "password": password })).await;
                token = answer["token"].as_str().unwrap_or_else(|| panic!("{line}: {answer}")).into();
            }
            _ => {
                let ask = line.split_once(' ').unwrap().1;
                answers.push((line, server.ask_as(&token, call, serde_json::from_str(ask).unwrap()).await));
            }
        }
    }
    answers
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_answers_as_etcd_did() {
    for (statements, answers) in PLAYS {
        let daemons = Daemons::formed("gateway-statements", (1, 1, 1)).await;
        let gateway = Gateway::start(&daemons.file);
        let right: Vec<Value> = answers.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let answers = play(&gateway, statements).await;
        assert_eq!(answers.len(), right.len());
        for ((call, answer), right) in answers.iter().zip(&right) {
            assert_eq!(answer, right, "{call}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_real_etcd_still_answers_so() {
    for (statements, known) in PLAYS {
        let Some(etcd) = Etcd::start("etcd-statements") else { return };
        let answers = play(&etcd, statements).await;
        let text: String = answers.iter().map(|(_, answer)| format!("{answer}\n")).collect();
        assert!(text == known, "it answers otherwise; the file of answers should hold:\n{text}");
    }
}
