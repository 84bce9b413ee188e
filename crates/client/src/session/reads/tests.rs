//! Tests of the timers and the memory of the read queue.

use super::*;

const MS: Duration = Duration::from_millis(1);

fn sent(reads: &mut Reads<u64>, now: Duration, random: &mut Random) -> Vec<u64> {
    let mut all = Vec::new();
    while let Some(message) = reads.next_batch(Duration::ZERO, now, random) {
        all.extend(message.iter().map(|read| read.id));
    }
    all
}

/// The number of entries in all queues.
fn entries(reads: &Reads<u64>) -> usize {
    reads.queue.len() + reads.unsent.len() + reads.stragglers.len()
}

/// Begins reads, ends them and waits, all at random. A plain map is the model of the pending reads.
#[test]
fn i14_reads_are_retried_and_expire_as_if_each_had_its_own_timer() {
    for seed in 0..200 {
        let mut random = Random::new(seed);
        let mut draw = Random::new(seed + 1_000);
        let (mut reads, mut now) = (Reads::new(), Duration::ZERO);
        // The deadline of each read and when it was last sent, by its id.
        let mut model: BTreeMap<u64, (Duration, Option<Duration>)> = BTreeMap::new();
        for request in 1..3_000 {
            let deadline = now + MS * (1 + draw.below(if request % 50 == 0 { 4_000 } else { 40 }) as u32);
            reads.begin(request, Bytes::from_static(b"k"), Consistency::Linearizable, deadline);
            model.insert(request, (deadline, None));
            if draw.below(3) == 0 {
                now += MS * draw.below(4) as u32;
            }
            let expired: Vec<u64> = reads.take_expired(now).into_iter().map(|read| read.reply_to).collect();
            let mut due: Vec<_> =
                model.iter().filter(|(_, (at, _))| *at <= now).map(|(id, (at, _))| (*at, *id)).collect();
            due.sort_unstable();
            assert_eq!(expired, due.iter().map(|(_, id)| *id).collect::<Vec<_>>(), "seed {seed}");
            model.retain(|id, _| !expired.contains(id));
            reads.resend_timed_out(now);
            for id in sent(&mut reads, now, &mut random) {
                let before = model.get_mut(&id).unwrap().1.replace(now);
                let early = before.is_some_and(|before| now < before + MIN_TIMEOUT * 3 / 4);
                assert!(!early, "seed {seed}: {id} was sent at {before:?} and {now:?}");
            }
            for (id, (_, last)) in &model {
                let last = last.expect("all are sent at once");
                assert!(
                    now <= last + MIN_TIMEOUT * 10,
                    "seed {seed}: {id} waits since {last:?}, it is {now:?}"
                );
            }
            let wake = reads.next_wake();
            assert!(wake.is_none_or(|wake| wake > now), "seed {seed}: {wake:?} is past at {now:?}");
            let first = model.values().map(|(deadline, _)| *deadline).min();
            assert!(wake <= first || first.is_none(), "seed {seed}: sleeps past {first:?}");
            for id in request.saturating_sub(2)..=request {
                if draw.below(4) > 0 {
                    assert_eq!(reads.remove(id).is_some(), model.remove(&id).is_some(), "seed {seed}");
                }
            }
            assert_eq!((reads.count, reads.is_empty()), (model.len(), model.is_empty()));
            assert!(entries(&reads) <= MAX_HOLES + 1 + 5 * model.len(), "seed {seed}: {}", entries(&reads));
        }
    }
}

/// One read that nobody answers must not slow down thousands of others.
#[test]
fn i14_a_slow_read_pins_no_queue_entries_of_later_reads() {
    let (mut reads, mut random) = (Reads::new(), Random::new(1));
    reads.begin(1, Bytes::new(), Consistency::Linearizable, MS * 5_000);
    for id in 2..10_000 {
        reads.begin(id, Bytes::new(), Consistency::Linearizable, MS * 5_000);
        sent(&mut reads, MS, &mut random);
        assert_eq!(reads.remove(id).map(|read| read.reply_to), Some(id));
    }
    assert!(entries(&reads) <= MAX_HOLES + 3, "{}", entries(&reads));
    assert_eq!(reads.remove(1).map(|read| read.reply_to), Some(1));
    assert!(reads.is_empty() && reads.next_wake().is_none());
}

#[test]
fn a_failover_resends_each_read_once_and_in_order() {
    let (mut reads, mut random) = (Reads::new(), Random::new(1));
    (1..=5).for_each(|id| reads.begin(id, Bytes::new(), Consistency::Linearizable, MS * 5_000));
    assert_eq!(sent(&mut reads, MS, &mut random), [1, 2, 3, 4, 5]);
    reads.begin(6, Bytes::new(), Consistency::Linearizable, MS * 5_000);
    reads.on_busy(2, MS * 50, MS, &mut random);
    reads.remove(3);
    reads.resend_all();
    assert_eq!(sent(&mut reads, MS, &mut random), [1, 2, 4, 5, 6]);
    assert_eq!(sent(&mut reads, MS, &mut random), [0; 0]);
}

#[test]
fn i26_reads_starve_only_if_no_linearizable_one_is_served_between_their_retries() {
    for served in [Consistency::Linearizable, Consistency::Stale] {
        let mut random = Random::new(1);
        let mut reads = Reads::new();
        reads.begin(1, Bytes::new(), Consistency::Linearizable, MS * 60_000);
        reads.begin(2, Bytes::new(), served, MS * 60_000);
        let id = sent(&mut reads, Duration::ZERO, &mut random)[1];
        let now = MS * 1_000;
        assert!(!reads.resend_timed_out(now));
        sent(&mut reads, now, &mut random);
        let as_of = AsOf { slot: Default::default(), revision: Default::default() };
        let reply = ReadReply { id, as_of, outcome: ReadOutcome::Value(None) };
        assert!(reads.on_reply(LearnerId(1).into(), reply, now, &mut random, &mut Effects::new()));
        assert_eq!(reads.resend_timed_out(30 * now), served == Consistency::Stale, "I26");
    }
}
