//! Batches: one sync for everything that has arrived, nothing sent before it; timers, housekeeping,
//! the end of the process.

use std::sync::atomic::{AtomicUsize, Ordering};

use synod_protocol::role::TimerCommand;

use super::*;

#[tokio::test]
async fn all_that_has_arrived_is_synced_at_once() {
    let mut net = TestCluster::new(1, "").await;
    let disk = Disk::default();
    let _acceptor = net.acceptor(1, disk.clone());
    let mut links = Vec::new();
    for id in 1..=3 {
        links.push(net.call(net.hello_of(LearnerId(id), None), A1).await.unwrap());
    }
    // Everything is in the kernel before the runtime, which has one thread, can look.
    for (index, link) in (0..).zip(&mut links) {
        send(link, (0..50).map(|round| quorum_read(index * 50 + round)));
    }
    for (index, link) in (0..).zip(&mut links) {
        for round in (0..50).map(|round| index * 50 + round) {
            let reply = receive::<ToLearner>(link).await;
            assert_eq!(reply, quorum_read_reply(round));
        }
    }
    let log = disk.log.lock().unwrap();
    assert_eq!(log.len(), 1, "150 messages over three connections, one sync: {log:?}");
}

#[tokio::test]
async fn s3_nothing_is_sent_when_the_disk_fails() {
    let mut net = TestCluster::new(1, "").await;
    let acceptor = net.acceptor(1, Disk { broken: true, ..Disk::default() });
    let mut learner = net.call(net.hello_of(L1, None), A1).await.unwrap();
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    send(&mut client, [status(1)]);
    send(&mut learner, [quorum_read(1)]);
    let failure = with_timeout(acceptor.task).await.unwrap().unwrap_err();
    let text = failure.to_string();
    assert!(text.contains("S3: a1") && text.contains("no more blocks") && text.contains("It stopped"));
    assert_eq!(failure.exit_code(), 1);
    assert!(is_closed(&mut learner).await, "no reply may have left");
    assert!(is_closed(&mut client).await, "nor that of another message of the batch");
}

#[tokio::test]
async fn timers_fire_after_pending_input_is_handled() {
    let mut net = TestCluster::new(1, "").await;
    let rearm = Arc::new(Mutex::new(true));
    let again = Arc::clone(&rearm);
    let plan = FakeRoleConfig::<ToAcceptor> {
        start: vec![(1, Delay::exactly(0)), (2, Delay::exactly(0)), (3, Delay::between(1, 3))],
        end_of_batch: Box::new(move |effects| {
            if *again.lock().unwrap() {
                effects.set_timer(1, Delay::exactly(3_600_000));
                effects.cancel_timer(2);
            }
        }),
        ..FakeRoleConfig::default()
    };
    let mut fake = net.run(A1, plan, Disk::default());
    // Each batch puts timers 1 and 2 off, just when they would fire.
    assert_eq!(fake.next_event().await, Seen::Timer(3));
    fake.inputs.send(Input::Stop("test"));
    with_timeout(fake.task).await.unwrap().unwrap();
    assert_eq!(fake.events.recv().await, None);
}

/// A fake role that does nothing.
fn fake() -> (FakeRole<ToAcceptor>, mpsc::UnboundedReceiver<Seen<ToAcceptor>>) {
    let (seen, events) = mpsc::unbounded_channel();
    let fake = FakeRole {
        seen,
        standing: Arc::default(),
        start: Vec::new(),
        on_message: Box::new(|_, _, _| Ok(())),
        end_of_batch: Box::new(|_| {}),
        rosters: Rosters::default(),
        gives_way: false,
    };
    (fake, events)
}

/// An event that changes nothing.
fn stale<M>() -> Input<M> {
    Input::Writable((CLIENT.into(), ConnectionId::inbound(0)))
}

#[tokio::test]
async fn a_background_role_yields_the_core_before_a_batch() {
    static WAYS: AtomicUsize = AtomicUsize::new(0);
    let net = TestCluster::new(1, "").await;
    for (gives_way, arrived, ways) in [(false, 3, 0), (true, 3, 1)] {
        let fake = FakeRole { gives_way, ..fake().0 };
        let mut event_loop = EventLoop::new(A1.into(), net.cluster.clone(), fake, Disk::default());
        event_loop.set_yield_core(|| _ = WAYS.fetch_add(1, Ordering::Relaxed));
        (1..arrived).for_each(|_| event_loop.inputs().send(stale()));
        event_loop.step(Some(stale())).unwrap();
        assert_eq!(WAYS.swap(0, Ordering::Relaxed), ways, "{arrived} events, gives way: {gives_way}");
    }
}

#[tokio::test]
async fn a_due_timer_is_postponed_by_a_message_of_the_same_step() {
    let net = TestCluster::new(1, "").await;
    let (fake, mut events) = fake();
    let fake = FakeRole {
        end_of_batch: Box::new(|effects| effects.set_timer(1, Delay::exactly(3_600_000))),
        ..fake
    };
    let mut event_loop = EventLoop::new(A1.into(), net.cluster.clone(), fake, Disk::default());
    event_loop.process_mut().timers.apply(TimerCommand::Set(1, Delay::exactly(0)), |_| Duration::ZERO);
    event_loop.process_mut().timers.apply(TimerCommand::Set(2, Delay::exactly(0)), |_| Duration::ZERO);
    event_loop.step(Some(stale())).unwrap();
    assert_eq!(events.try_recv(), Ok(Seen::Timer(2)), "2 was due and stayed due");
    assert!(events.try_recv().is_err(), "1 was put off before due timers were handled");
}

#[tokio::test]
async fn the_storage_gets_its_time_and_is_closed_at_the_end() {
    let mut net = TestCluster::new(1, "seal_ms = 1").await;
    let (idle, mut idles) = mpsc::unbounded_channel();
    let disk = Disk { steps: 3, idle: Some(idle), ..Disk::default() };
    let acceptor = net.acceptor(1, disk.clone());
    for more in [true, true, false] {
        assert_eq!(with_timeout(idles.recv()).await, Some(more));
    }
    let mut learner = net.call(net.hello_of(L1, None), A1).await.unwrap();
    send(&mut learner, [quorum_read(1)]);
    assert_eq!(with_timeout(idles.recv()).await, Some(false), "idle again after a record");
    acceptor.inputs.send(Input::Stop("test"));
    with_timeout(acceptor.task).await.unwrap().unwrap();
    assert_eq!(*disk.log.lock().unwrap(), ["[1]", "shut down"]);
}

#[tokio::test]
async fn what_was_answered_before_the_end_is_written() {
    let mut net = TestCluster::new(1, "").await;
    let mut acceptor = net.acceptor(1, Disk::default());
    let mut client = net.call(net.hello_of(CLIENT, None), A1).await.unwrap();
    assert_eq!(acceptor.next_event().await, Seen::Link(CLIENT.into(), true));
    send(&mut client, [status(5)]);
    assert!(matches!(acceptor.next_event().await, Seen::Message(..)));
    acceptor.inputs.send(Input::Stop("test"));
    with_timeout(acceptor.task).await.unwrap().unwrap();
    assert_eq!(
        receive::<ToClient>(&mut client).await,
        ToClient::Refused { tag: 5, reason: ProposeRefusal::Malformed }
    );
    assert!(is_closed(&mut client).await);
}

/// Fails once it was called too often.
struct StepCounter(u32);

impl Persist<u64> for StepCounter {
    type Error = &'static str;
    fn persist(&mut self, _records: Vec<u64>) -> Result<(), &'static str> {
        Ok(())
    }
}

impl<R: Role<Record = u64>> Maintenance<R> for StepCounter {
    fn after_batch(&mut self, _role: &mut R) -> Result<(), &'static str> {
        self.0 += 1;
        if self.0 < 1_000 { Ok(()) } else { Err("there are turns in which nothing happens") }
    }
}

#[tokio::test]
async fn i14_a_process_without_work_sleeps_until_the_next_timer() {
    let mut net = TestCluster::new(1, "").await;
    let (fake, mut events) = fake();
    let start = [1, 2, 100].map(|ms| (ms as u8, Delay::exactly(ms))).into();
    let event_loop =
        EventLoop::new(A1.into(), net.cluster.clone(), FakeRole { start, ..fake }, StepCounter(0));
    let inputs = event_loop.inputs().clone();
    let running = tokio::spawn(event_loop.run(net.listen(A1.into(), MAX_HANDSHAKES)));
    for timer in [1, 2, 100] {
        assert_eq!(with_timeout(events.recv()).await, Some(Seen::Timer(timer)));
    }
    inputs.send(Input::Stop("test"));
    with_timeout(running).await.unwrap().unwrap();
}
