//! The client's lists, watches and observers are cancel-safe.

use std::num::NonZeroU64;

use futures::FutureExt;
use futures::future::join_all;
use synod_client::{KeyRange, LeaseId};
use tokio::time::timeout;

use super::site::Site;
use super::waiting::TTL;
use super::{AGAIN, until};
use crate::{Daemons, for_seeds};

/// As in a loop around `select!`: each future is dropped at its first wait, then at its second, ...
async fn impatiently<T>(what: &str, mut ask: impl AsyncFnMut() -> T) -> T {
    let mut polls = 0;
    until(what, async || {
        polls += 1;
        let mut asked = std::pin::pin!(ask());
        for _ in 0..polls {
            tokio::time::sleep(AGAIN / 5).await;
            if let Some(answer) = asked.as_mut().now_or_never() {
                return Some(answer);
            }
        }
        None
    })
    .await
}

#[test]
fn lists_watches_and_observers_lose_nothing_when_a_wait_is_left() {
    for_seeds(async || {
        let site = Site::open(Daemons::prepare(
            "impatient",
            (1, 1, 1),
            "[tuning]\nchunk_bytes = 100\nsegment_bytes = 65536",
        ))
        .await;
        let (client, lease) = (&site.operator, LeaseId(NonZeroU64::MIN));
        client.grant_as(lease, TTL).await.unwrap();
        let (mut watch, mut quiet, mut observer) =
            (client.watch(KeyRange::all()), client.watch(KeyRange::one("quiet")), client.observe("line"));
        tokio::try_join!(watch.begin(), quiet.begin()).unwrap();
        for value in ["a", "b", "c"] {
            assert!(
                timeout(AGAIN, async { tokio::join!(watch.next(), quiet.next(), observer.next()) })
                    .await
                    .is_err()
            );
            let put = client.put_leased("line/1", value, lease).await.unwrap().value;
            assert_eq!(impatiently("a change", async || watch.next().await).await.unwrap().revision, put);
            assert_eq!(impatiently("a leader", async || observer.next().await).await.unwrap().value, value);
            // A watch of keys that never change must not fall behind the learners' history.
            assert_eq!(impatiently("progress", async || quiet.next_batch(true).await).await.unwrap(), []);
            assert_eq!(quiet.cursor().unwrap().revision, put);
        }
        let keys = ["k1", "k2", "k3"];
        join_all(keys.map(|key| client.put(key, "").map(Result::unwrap))).await;
        let mut list = client.list(KeyRange::prefix("k"));
        for key in keys {
            assert_eq!(impatiently("a key", async || list.next().await).await.unwrap().unwrap().key, key);
        }
    });
}
