//! Everything worked out so far for a configuration.

use std::cell::{self, RefCell};
use std::collections::{BTreeSet, HashMap, HashSet};
use std::rc::Rc;

use synod_acceptor::Durable;
use synod_protocol::Ballot;

use crate::history::History;
use crate::intern::{Interner, Memo};
use crate::model::{Node, State};
use crate::settle::Promises;
use crate::step::{Cell, Event, Fact, Failure};
use crate::symmetry::{Renaming, renamings};
use crate::world::{Config, Envelope, NODES, Observed};

/// What an event does to a cell, as numbers.
#[derive(Debug, Default)]
pub(crate) struct Step {
    pub(crate) cell: u32,
    /// Messages to send: the receiver's node index, and the message.
    pub(crate) sends: Vec<(u8, u32)>,
    pub(crate) facts: u32,
    pub(crate) failure: u32,
    pub(crate) goals: u32,
    /// Whether an acceptor's disk has changed.
    pub(crate) written: bool,
}

/// A configuration with everything worked out for it so far.
pub(crate) struct Synod {
    pub(crate) config: Config,
    pub(crate) cells: Interner<Cell>,
    pub(crate) envelopes: Interner<Envelope>,
    pub(crate) inboxes: Interner<Vec<u32>>,
    pub(crate) histories: Interner<History>,
    pub(crate) facts: Interner<Vec<Fact>>,
    pub(crate) failures: Interner<Failure>,
    pub(crate) disks: Interner<Durable>,
    pub(crate) runs: Interner<Vec<Event>>,
    /// For each cell that isn't in a start state: the node index, the cell and the event that first
    /// led to it.
    pub(crate) origins: RefCell<HashMap<u32, (u8, u32, Event)>>,
    /// The cells of the start states.
    pub(crate) starts: RefCell<Vec<u32>>,
    pub(crate) renamings: Vec<Renaming>,
    /// A buffer for one state under each renaming.
    pub(crate) renamed: RefCell<Vec<State>>,
    pub(crate) ballots: Interner<Ballot>,
    pub(crate) unrefused: Memo<(u32, u32), (u32, u8)>,
    pub(crate) settled: Memo<(u32, u32, Promises), Node>,
    pub(crate) pruned: Memo<(u32, Promises), u32>,
    pub(crate) node_images: Memo<(u32, u32), Rc<[Node]>>,
    pub(crate) cell_images: Memo<(u32, u8), u32>,
    pub(crate) history_images: Memo<u32, Rc<[u32]>>,
    pub(crate) steps: Memo<(u32, Event), Option<Rc<Step>>>,
    pub(crate) events: Memo<(u32, u32), Rc<[Event]>>,
    pub(crate) arrivals: Memo<(u32, u32), u32>,
    pub(crate) departures: Memo<(u32, u32), u32>,
    pub(crate) unspent: Memo<(u32, u32), u32>,
    pub(crate) extensions: Memo<(u32, u32), (u32, u32, u32)>,
    pub(crate) losses: Memo<([u32; NODES], u32), u32>,
    pub(crate) disk_of: Memo<u32, u32>,
    pub(crate) learnable: Memo<[u32; NODES], Option<Rc<crate::learnable::Learnable>>>,
    /// The smallest Phase-1 quorums, as node indexes. If members change: all sets of distinct
    /// acceptors.
    pub(crate) quorums: Vec<Vec<u8>>,
    pub(crate) goals: cell::Cell<u32>,
    /// Disks and chosen values seen so far, if they are collected.
    pub(crate) collected: RefCell<HashSet<Observed>>,
}

impl Synod {
    pub(crate) fn new(config: Config) -> Synod {
        let count = u8::try_from(config.acceptors).unwrap();
        let indexes: Vec<u8> = (0..count).chain(config.others().map(|(index, ..)| index)).collect();
        let distinct = |set: &Vec<u8>| {
            let ids: BTreeSet<_> = set.iter().map(|index| config.node(usize::from(*index))).collect();
            ids.len() == set.len()
        };
        let quorums = (0..1u32 << indexes.len())
            .filter(|set| set.count_ones() as usize == config.phase1 || !config.next_rosters.is_empty())
            .map(|set| (0..indexes.len()).filter(|at| set & (1 << at) != 0).map(|at| indexes[at]).collect())
            .filter(distinct)
            .collect();
        let renamings = if config.symmetry { renamings(&config) } else { Vec::new() };
        Synod {
            config,
            renamings,
            cells: Interner::new(),
            envelopes: Interner::new(),
            inboxes: Interner::new(),
            histories: Interner::new(),
            facts: Interner::new(),
            failures: Interner::new(),
            disks: Interner::new(),
            runs: Interner::new(),
            origins: RefCell::new(HashMap::new()),
            starts: RefCell::new(Vec::new()),
            renamed: RefCell::default(),
            ballots: Interner::new(),
            unrefused: Memo::new(),
            settled: Memo::new(),
            pruned: Memo::new(),
            node_images: Memo::new(),
            cell_images: Memo::new(),
            history_images: Memo::new(),
            steps: Memo::new(),
            events: Memo::new(),
            arrivals: Memo::new(),
            departures: Memo::new(),
            losses: Memo::new(),
            unspent: Memo::new(),
            extensions: Memo::new(),
            disk_of: Memo::new(),
            learnable: Memo::new(),
            quorums,
            goals: cell::Cell::new(0),
            collected: RefCell::new(HashSet::new()),
        }
    }

    /// The coverage goals seen so far, as bits.
    pub(crate) fn goals(&self) -> u32 {
        self.goals.get()
    }

    pub(crate) fn failure(&self, state: &State) -> Option<Rc<Failure>> {
        state.failure.checked_sub(1).map(|number| self.failures.get(number))
    }

    /// Notes a state's disks and chosen values.
    pub(crate) fn collect(&self, state: &State) {
        let acceptors = state.nodes.iter().take(usize::from(self.config.acceptors));
        let disks = acceptors.map(|node| match &*self.cells.get(node.cell) {
            Cell::Acceptor(acceptor) => acceptor.durable.clone(),
            Cell::Proposer(_) | Cell::Learner(_) => unreachable!("acceptors come first"),
        });
        let history = self.histories.get(state.history);
        let chosen = history.chosen().map(|(slot, value)| (slot, value.clone()));
        self.collected.borrow_mut().insert((disks.collect(), chosen.collect()));
    }

    /// How many distinct things of each kind there are.
    pub(crate) fn sizes(&self) -> String {
        format!(
            "{} cells, {} messages, {} inboxes, {} histories",
            self.cells.len(),
            self.envelopes.len(),
            self.inboxes.len(),
            self.histories.len()
        )
    }
}
