//! The gateway answers written calls as a real etcd did.

use serde_json::Value;

use super::server::Gateway;
use crate::statements::{PLAYS, play};
use crate::{Daemons, for_seeds};

#[test]
fn the_gateway_answers_as_etcd_did() {
    for_seeds(async || {
        for (statements, answers) in PLAYS {
            let daemons = Daemons::formed("gateway-statements", (1, 1, 1)).await;
            let gateway = Gateway::start(&daemons).await;
            let right: Vec<Value> = answers.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
            let answers = play(&gateway, statements).await;
            assert_eq!(answers.len(), right.len());
            for ((call, answer), right) in answers.iter().zip(&right) {
                assert_eq!(answer, right, "{call}");
            }
        }
    });
}
