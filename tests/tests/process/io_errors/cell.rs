//! One cell of the matrix: a fault comes and goes, while a client puts and lists at the gateway.

use std::fs;
use std::io::{ErrorKind, Read};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::units::{GATEWAY, Unit, Units};
use super::{How, Meanwhile, Victim, When};

const LASTS: Duration = Duration::from_secs(10);
/// Pause between two puts while the fault lasts.
const PACE: Duration = Duration::from_millis(300);
/// Puts after which there are checkpoints, and the acceptor has dropped its first votes.
const FIRST_PUTS: usize = 12;

/// Returns how long after the fault a put had succeeded, and how often the victim has ended.
pub(super) fn run(victim: Victim, how: How, when: When, meanwhile: Meanwhile) -> (Duration, u32) {
    let (mut units, mut load) = (Units::formed(victim, how), Load::default());
    (0..FIRST_PUTS).for_each(|_| load.succeed(&mut units, "a put before the fault"));
    if when != When::InService {
        units.victim().kill();
    }
    let flood = begin(&mut units, how);
    let (began, before, mut rounds) = (Instant::now(), load.acknowledged.len(), 0);
    units.wait_for("the fault to strike, and to have its effect", |units| {
        if began.elapsed() >= rounds * PACE {
            rounds += 1;
            load.step(units);
            if rounds % 4 == 0 {
                // A caller, for a process that would need no new connection.
                drop(knock(units));
                if when == When::AtManyStarts {
                    units.victim().kill();
                }
            }
        }
        let has_effect = match meanwhile {
            Meanwhile::Serves => load.acknowledged.len() > before,
            Meanwhile::Ends => units.victim().ends > 0,
            Meanwhile::RunsOn | Meanwhile::Returns => true,
        };
        began.elapsed() >= LASTS && has_effect && has_struck(units, how, &flood)
    });
    drop(flood);
    end(&mut units, how);
    let over = Instant::now();
    load.succeed(&mut units, "a put after the fault");
    let (took, ends) = (over.elapsed(), units.victim().ends);
    // The victim writes beyond its preallocated space, and its disk has everything too.
    (0..FIRST_PUTS).for_each(|_| load.succeed(&mut units, "more puts"));
    units.all.iter_mut().for_each(Unit::kill);
    load.succeed(&mut units, "a put after all were killed");
    for (index, unit) in units.all.iter().enumerate() {
        let may_end = index == units.victim && matches!(meanwhile, Meanwhile::Returns | Meanwhile::Ends);
        assert!(may_end || unit.ends == 0, "process {index} has ended");
    }
    for entry in fs::read_dir(units.daemons.folder.join("l1")).unwrap() {
        let name = entry.unwrap().file_name();
        assert!(!name.to_string_lossy().starts_with("unusable"), "a sound file was set aside: {name:?}");
    }
    (took, ends)
}

fn knock(units: &Units) -> Option<TcpStream> {
    TcpStream::connect_timeout(&units.address(units.victim).parse().unwrap(), LASTS).ok()
}

/// Starts the fault. Returns the connections of a flood.
fn begin(units: &mut Units, how: How) -> Vec<TcpStream> {
    let data = units.data();
    match how {
        How::Calls(..) | How::Unconfigured => units.switch.set(true),
        How::Away => {
            fs::create_dir(data.with_extension("away")).unwrap();
            exchange(units);
        }
        How::Unlocked => fs::remove_file(data.join("LOCK")).unwrap(),
        How::Flood => return (0..110).map(|_| knock(units).unwrap()).collect(),
        How::Moved => {
            symlink("127.0.0.2", data.with_extension("new")).unwrap();
            fs::rename(data.with_extension("new"), data.with_extension("test")).unwrap();
        }
        How::Stopped => units.victim().signal(Signal::STOP),
    }
    Vec::new()
}

fn has_struck(units: &Units, how: How, flood: &[TcpStream]) -> bool {
    match how {
        How::Calls(..) | How::Unconfigured => units.switch.has_struck(),
        How::Away | How::Unlocked => units.data().join("LOCK").exists(),
        How::Flood => flood.iter().any(|mut caller| {
            caller.set_nonblocking(true).unwrap();
            !caller.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        }),
        How::Moved => knock(units).is_some(),
        // No process can escape that signal.
        How::Stopped => true,
    }
}

fn end(units: &mut Units, how: How) {
    match how {
        How::Calls(..) | How::Unconfigured => units.switch.set(false),
        How::Away => exchange(units),
        How::Stopped => units.victim().signal(Signal::CONT),
        How::Unlocked | How::Flood | How::Moved => {}
    }
}

/// Puts another directory at the victim's path in one step, as a mount does.
fn exchange(units: &Units) {
    renameat_with(CWD, units.data(), CWD, units.data().with_extension("away"), RenameFlags::EXCHANGE)
        .unwrap();
}

/// A client. In each round it puts a new key, and lists all. Keys are digits, read as base64.
#[derive(Default)]
struct Load {
    acknowledged: Vec<String>,
    rounds: u32,
    /// The round under way. Returns its key if the put has succeeded, and the list if that has.
    round: Option<JoinHandle<(Option<String>, Option<Value>)>>,
}

impl Load {
    /// Checks the round if it has ended. Returns whether both calls have succeeded.
    fn check(&mut self) -> bool {
        let Some(round) = self.round.take_if(|round| round.is_finished()) else { return false };
        let (key, list) = round.join().unwrap();
        self.acknowledged.extend(key.clone());
        let Some(list) = list else { return false };
        let found = list["kvs"].as_array().map_or(&[][..], Vec::as_slice);
        for key in &self.acknowledged {
            let copies = found.iter().filter(|found| found["key"] == *key && found["value"] == key.repeat(9));
            assert_eq!(copies.count(), 1, "S8: {key} was acknowledged, and the list is {list}");
        }
        key.is_some()
    }

    /// Begins the next round, unless one is under way.
    fn step(&mut self, units: &Units) {
        self.check();
        if self.round.is_none() {
            self.rounds += 1;
            let (address, key) = (units.address(GATEWAY), format!("{:08}", self.rounds));
            self.round = Some(std::thread::spawn(move || {
                let put = call(&address, "put", json!({"key": key, "value": key.repeat(9)}));
                (put.map(|_| key), call(&address, "range", json!({"key": "AA==", "range_end": "AA=="})))
            }));
        }
    }

    /// Waits until a round that begins from here on has succeeded.
    fn succeed(&mut self, units: &mut Units, what: &str) {
        let before = self.rounds;
        units.wait_for(what, |units| {
            let has_succeeded = self.check() && self.rounds > before;
            if !has_succeeded {
                self.step(units);
            }
            has_succeeded
        });
    }
}

fn call(address: &str, name: &str, request: Value) -> Option<Value> {
    let config = ureq::Agent::config_builder().proxy(None).timeout_global(Some(Duration::from_secs(3)));
    let answer = config.build().new_agent().post(format!("http://{address}/v3/kv/{name}")).send_json(request);
    answer.ok()?.body_mut().read_json().ok()
}
