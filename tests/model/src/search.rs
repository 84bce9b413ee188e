//! Worlds in which a bug of the roles shows soon: it breaks a rule, or nothing can be chosen.
//!
//! `SYNOD_SEARCH_WORLD` names the world. `synod-mutants` searches these worlds in code with a bug.
//! The control is the same kinds of worlds, explored to their ends ([`crate::worlds`]).

use crate::configurations::{
    catching_up, chunks, chunks_above_held, holding, overruled, overruled_and_reported, reading, reduced,
    renewed, replaced, rereading, truncated,
};
use crate::explore::{explore, lacking};
use crate::step::Goal;
use crate::world::Config;

fn world(name: &str) -> Config {
    // Acceptors aren't alike for a leader that takes the first or the last reported value.
    let unsymmetric = |config| Config { symmetry: false, crashes: Some(0), ..config };
    // What other worlds forget rests on rules that a bug may break.
    let unforgetting = |config| Config { forget: false, ..unsymmetric(config) };
    // The check of I8 runs code of the roles. A bug in that code must show by its effects.
    let by_effects = |config| Config { checks_learnable: false, ..config };
    let plain = unforgetting(reduced());
    match name {
        "plain" => by_effects(plain),
        "crash" => Config { crashes: Some(1), ..plain },
        "restart" => Config { restarts: 1, ballots: &[2, 1], ..plain },
        "second-ballot" => Config { ballots: &[2, 1], ..plain },
        "three-votes" => by_effects(Config { ballots: &[2, 1], ..unsymmetric(reduced()) }),
        "chunks" => Config { ballots: &[1, 1], ..unsymmetric(chunks()) },
        "chunks-above-held" => unsymmetric(chunks_above_held()),
        "holding" => unsymmetric(holding()),
        "truncated" => by_effects(unforgetting(truncated())),
        "reported" => unforgetting(overruled_and_reported()),
        "overruled" => by_effects(overruled()),
        "catching-up" => catching_up(),
        "reading" => unforgetting(reading()),
        "rereading" => unforgetting(rereading()),
        "renewed" => by_effects(renewed()),
        "replaced" => replaced(),
        _ => panic!("no world is called {name}"),
    }
}

#[test]
fn no_state_breaks_a_rule() {
    let name = std::env::var("SYNOD_SEARCH_WORLD").unwrap_or_else(|_| "overruled".into());
    let found = explore(&name, Config { breadth_first: true, ..world(&name) });
    if let Some((_, story)) = &found.broken {
        panic!("{name} breaks a rule after {} states: {story}", found.states);
    }
    assert!(lacking(&found, &[Goal::Chosen]).is_empty(), "{name} breaks a rule: nothing can be chosen");
}
