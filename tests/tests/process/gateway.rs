//! The real gateway, and a real etcd beside it where one is installed. Both answer random calls
//! alike. `moving` has the migration from an etcd and back.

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

use crate::etcd::Etcd;
use crate::statements::{PLAYS, play};

#[tokio::test(flavor = "multi_thread")]
async fn a_real_etcd_still_answers_so() {
    for (statements, known) in PLAYS {
        let Some(etcd) = Etcd::start("etcd-statements") else { return };
        let answers = play(&etcd, statements).await;
        let text: String = answers.iter().map(|(_, answer)| format!("{answer}\n")).collect();
        assert!(text == known, "it answers otherwise; the file of answers should hold:\n{text}");
    }
}
