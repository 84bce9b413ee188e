//! Which effects leave a process when its disk works, and when it fails.

use super::*;
use crate::ids::ProposerId;
use crate::message::ToProposer;

struct Disk {
    synced: Vec<u32>,
    broken: bool,
}

impl Persist<u32> for Disk {
    type Error = &'static str;
    fn persist(&mut self, records: Vec<u32>) -> Result<(), Self::Error> {
        if self.broken {
            return Err("sync failed");
        }
        self.synced.extend(records);
        Ok(())
    }
    fn may_pass(&self, error: &Self::Error) -> bool {
        *error == "busy"
    }
    fn load(&mut self, slot: Slot) -> Result<Value, Self::Error> {
        if self.broken {
            return Err("damaged");
        }
        if slot == Slot(13) {
            return Err("busy");
        }
        // The value contains the number of records persisted so far.
        Ok(Value::new(vec![slot.0 as u8, self.synced.len() as u8].into()))
    }
}

fn fetched(values: Vec<Value>) -> ToProposer {
    ToProposer::Fetched(crate::message::Fetched { first: Slot(1), values, held: Slot(9), floor: Slot::FIRST })
}

fn effects() -> Effects<u32, u8> {
    let mut effects = Effects::default();
    effects.send(ProposerId(1), ToProposer::Status { request: 1 });
    effects.persist(7);
    effects.set_timer(1, Delay::exactly(5));
    effects
}

#[test]
fn s2_messages_leave_only_after_the_records_are_durable() {
    let mut disk = Disk { synced: Vec::new(), broken: false };
    let released = effects().release(&mut disk).unwrap();
    assert_eq!(
        (disk.synced.as_slice(), released.messages.len(), released.timers.len()),
        ([7].as_slice(), 1, 1)
    );
}

#[test]
fn s3_nothing_leaves_when_the_disk_fails() {
    let mut disk = Disk { synced: Vec::new(), broken: true };
    assert_eq!(effects().release(&mut disk), Err("sync failed"));
}

#[test]
fn s2_holes_are_filled_with_what_was_there_before_the_records_of_the_batch() {
    let mut disk = Disk { synced: Vec::new(), broken: false };
    let mut effects = effects();
    let values = vec![Value::hole(2), Value::NOOP, Value::hole(2)];
    effects.send_filled(ProposerId(1), fetched(values), vec![(0, Slot(5)), (2, Slot(7))]);
    let released = effects.release(&mut disk).unwrap();
    let filled = |slot: u8| Value::new(vec![slot, 0].into());
    let expected = fetched(vec![filled(5), Value::NOOP, filled(7)]);
    assert_eq!(released.messages[1].1, Message::Proposer(expected));
    assert_eq!(disk.synced, [7]);
}

#[test]
fn i12_nothing_leaves_when_a_value_cannot_be_loaded() {
    let mut disk = Disk { synced: Vec::new(), broken: true };
    let mut effects = Effects::<u32, u8>::default();
    effects.send_filled(ProposerId(1), fetched(vec![Value::hole(2)]), vec![(0, Slot(5))]);
    assert_eq!(effects.release(&mut disk), Err("damaged"));
}

#[test]
#[should_panic(expected = "I12")]
fn i12_a_loaded_value_of_another_length_ends_the_process() {
    let mut disk = Disk { synced: Vec::new(), broken: false };
    let mut effects = Effects::<u32, u8>::default();
    effects.send_filled(ProposerId(1), fetched(vec![Value::hole(3)]), vec![(0, Slot(5))]);
    drop(effects.release(&mut disk));
}

#[test]
fn s3_a_transient_read_error_loses_only_its_own_message() {
    let (mut disk, mut effects) = (Disk { synced: Vec::new(), broken: false }, effects());
    for slots in [[5, 13], [5, 6], [13, 13]] {
        let fills = slots.map(Slot).into_iter().enumerate().collect();
        effects.send_filled(ProposerId(slots[1] as u16), fetched(vec![Value::hole(2); 2]), fills);
    }
    let sent: Vec<_> = effects.release(&mut disk).unwrap().messages.iter().map(|(to, _)| *to).collect();
    assert_eq!((sent, disk.synced), (vec![ProposerId(1).into(), ProposerId(6).into()], vec![7]));
}
