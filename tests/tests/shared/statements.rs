//! Written calls of etcd's API, with the answers that a real etcd gave.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::json_client::{JsonClient, Stream};

/// Calls, and what a real etcd answers, a line for each call.
pub(crate) const PLAYS: [(&str, &str); 2] = [
    (include_str!("statements/statements.txt"), include_str!("statements/answers.jsonl")),
    (include_str!("statements/statements-of-users.txt"), include_str!("statements/answers-to-users.jsonl")),
];

/// Plays the statements. Returns each call with its answer.
pub(crate) async fn play<'a>(server: &JsonClient, statements: &'a str) -> Vec<(&'a str, Value)> {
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
