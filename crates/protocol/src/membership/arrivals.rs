//! When a cluster gained each of the addresses that it wasn't formed with.
//!
//! A restore at a member's address replaces the cluster, and one at any other address is a copy
//! (rule S13). The copy must stay a copy if a member later moves to its host, and somebody starts
//! it there again. So the roster records each *arrival* at an address, as a word `TIME@ADDRESS`.
//! The time is in milliseconds since 1970, by the clock of the host that requested the change.

use super::Roster;
use crate::ids::NodeId;

impl Roster {
    fn arrival(&self, address: &str) -> Option<u64> {
        let mut words = self.addresses.get(&Roster::ARRIVALS)?.split(' ');
        words.find_map(|word| word.split_once('@').filter(|(_, at)| *at == address)?.0.parse().ok())
    }

    /// Records `time_ms` for the addresses that `previous` lacks. The others keep their times.
    pub fn record_arrivals(&mut self, previous: &Roster, time_ms: u64) {
        let mut words = Vec::new();
        for (_, address) in self.nodes() {
            let is_new = previous.nodes().all(|(_, known)| known != address);
            let arrival = if is_new { Some(time_ms) } else { previous.arrival(address) };
            words.extend(arrival.map(|time_ms| format!("{time_ms}@{address}")));
        }

        // The roles of a server may share an address.
        words.sort();
        words.dedup();
        self.addresses.remove(&Roster::ARRIVALS);
        self.addresses.extend((!words.is_empty()).then(|| (Roster::ARRIVALS, words.join(" "))));
    }

    /// Whether this cluster gained `address` only after the cluster of `copy` was restored.
    pub fn arrived_after_restore(&self, address: &str, copy: &Roster) -> bool {
        let restore = copy.succession().filter(|load| !load.is_recovery);
        restore.zip(self.arrival(address)).is_some_and(|(restore, arrival)| arrival > restore.time_ms)
    }

    /// Whether the two rosters differ at most in their arrivals, as they do when a reconfiguration
    /// is requested again.
    pub fn is_same_request(&self, other: &Roster) -> bool {
        let is_compared = |(node, _): &(&NodeId, &String)| **node != Roster::ARRIVALS;
        let Roster { number, quorums, disks, addresses } = self;
        (number, quorums, disks) == (&other.number, &other.quorums, &other.disks)
            && addresses.iter().filter(is_compared).eq(other.addresses.iter().filter(is_compared))
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::roster;
    use super::*;
    use crate::Succession;

    fn loaded(time_ms: u64, is_recovery: bool) -> Roster {
        let mut loaded = roster(1, &[(1, 11)]);
        loaded.set_sources(&[], Some(Succession { time_ms, backup: None, is_recovery, roster: 1 }));
        loaded
    }

    fn after(previous: &Roster, disks: &[(u16, u64)], time_ms: u64) -> Roster {
        let mut next = roster(previous.number + 1, disks);
        next.record_arrivals(previous, time_ms);
        next.annotate(String::new(), []);
        next
    }

    #[test]
    fn s13_an_address_keeps_the_time_of_its_latest_arrival() {
        let second = after(&roster(1, &[(1, 11)]), &[(1, 11), (2, 22)], 100);
        let third = after(&second, &[(1, 11), (2, 23), (3, 33)], 200);
        let late = |roster: &Roster, load: Roster| {
            ["a1:1", "a2:1", "a3:1"].map(|address| roster.arrived_after_restore(address, &load))
        };
        assert_eq!(late(&third, loaded(99, false)), [false, true, true]);
        assert_eq!(late(&third, loaded(100, false)), [false, false, true]);
        assert_eq!(late(&third, loaded(99, true)), [false; 3], "a recovery is no copy");

        let returned = after(&after(&third, &[(2, 23)], 300), &[(1, 12), (2, 23)], 400);
        assert_eq!(late(&returned, loaded(399, false)), [true, false, false]);
    }

    #[test]
    fn a_request_is_the_same_at_any_time() {
        let first = roster(1, &[(1, 11)]);
        let request = after(&first, &[(1, 11), (2, 22)], 100);
        assert!(request.is_same_request(&after(&first, &[(1, 11), (2, 22)], 200)));
        assert!(!request.is_same_request(&after(&first, &[(1, 11), (2, 23)], 100)));

        let mut annotated = request.clone();
        annotated.annotate("other".into(), []);
        assert!(!request.is_same_request(&annotated));
    }
}
