//! Wrong passwords. Each is logged. After a few, the next try of that address and user waits longer
//! and longer, whether it is right or not. Other addresses and other users don't.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use synod_console::eprintln;
use tokio::sync::Semaphore;

use crate::failed::Failed;
use crate::login::lock;
use crate::share::{Caller, Share};

/// Wrong passwords in a row that cause no pause.
const FREE: u32 = 3;
/// Each further one makes the pause so much longer, up to the longest.
const STEP: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(30);
/// Time without a wrong password after which the earlier ones are forgotten.
const FORGOTTEN: Duration = Duration::from_secs(900);
/// Pairs of address and user that are remembered.
const MOST: usize = 4_096;
/// Letters of a name that are remembered and logged.
const LETTERS: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Guesses(Mutex<HashMap<(Caller, String), Arc<Tries>>>);

#[derive(Debug)]
struct Tries {
    /// Many tries at once must not share one pause.
    at_once: Semaphore,
    /// Wrong passwords in a row, and when the last one came.
    wrong: Mutex<(u32, Instant)>,
}

impl Tries {
    fn wrong(&self) -> (u32, Instant) {
        let (count, last) = *lock(&self.wrong);
        (if last.elapsed() < FORGOTTEN { count } else { 0 }, last)
    }
}

fn pause(wrong: u32) -> Duration {
    (STEP * wrong.saturating_sub(FREE)).min(LONGEST)
}

impl Guesses {
    /// Finds out with `fits` whether a password is right, once it is the turn of this try.
    pub(crate) async fn judge(
        &self,
        from: &Share,
        user: &str,
        fits: impl Future<Output = Result<bool, Failed>>,
    ) -> Result<bool, Failed> {
        let user: String = user.chars().take(LETTERS).collect();
        let tries = self.tries((from.caller.clone(), user.clone()));
        let _turn = tries.at_once.acquire().await;
        if let (count @ FREE.., last) = tries.wrong() {
            tokio::time::sleep_until((last + pause(count)).into()).await;
        }
        let _compares = from.passwords.acquire().await;
        let fits = fits.await?;
        let count = if fits { 0 } else { tries.wrong().0.saturating_add(1) };
        *lock(&tries.wrong) = (count, Instant::now());
        if !fits && let Caller::Address(address) = from.caller {
            let pause = pause(count).as_millis();
            eprintln!(
                "synod-gateway: a login failed: wrong password for {user:?} from {address}, {count} in a row; the next try waits {pause} ms"
            );
        }
        Ok(fits)
    }

    fn tries(&self, pair: (Caller, String)) -> Arc<Tries> {
        let mut all = lock(&self.0);
        if all.len() >= MOST && !all.contains_key(&pair) {
            // Many other names don't make the gateway forget the one that is guessed at.
            let least = all.iter().min_by_key(|(_, tries)| tries.wrong()).map(|(pair, _)| pair.clone());
            all.remove(&least.expect("there are many"));
        }
        let new = || Tries { at_once: Semaphore::new(2), wrong: Mutex::new((0, Instant::now())) }.into();
        Arc::clone(all.entry(pair).or_insert_with(new))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::share::Shares;

    #[tokio::test]
    async fn a8_wrong_passwords_slow_only_their_address_and_user() {
        let (all, guesses) = (Shares::new(&Default::default()), Guesses::default());
        let [here, there] = [1, 2].map(|last| all.of(Caller::Address([127, 0, 0, last].into())));
        let tries = guesses.tries((here.caller.clone(), "root".into()));
        for (fits, wrong) in [(false, 1), (false, 2), (true, 0), (false, 1)] {
            guesses.judge(&here, "root", async { Ok(fits) }).await.unwrap();
            assert_eq!(tries.wrong().0, wrong);
        }
        lock(&tries.wrong).0 = 1_000;
        (0..MOST + 9).for_each(|name| drop(guesses.tries((here.caller.clone(), name.to_string()))));
        assert_eq!(lock(&guesses.0).len(), MOST, "I14");
        let waits = |(from, user)| guesses.judge(from, user, async { Ok(true) }).now_or_never().is_none();
        assert_eq!(
            [(&*here, "root"), (&here, "app"), (&there, "root")].map(waits),
            [true, false, false],
            "A8: who waits"
        );
    }
}
