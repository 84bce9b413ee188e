//! Lessons and Play, through every choice that the page offers. [`model`] says what is true.
//!
//! `SYNOD_VIEW_ALL=1` tries the choices at every moment of every answer, and more random games.
//! `SYNOD_VIEW_SEED=N` repeats the random games of one seed in the lessons.

mod model;

use serde_json::{Value, json};
use synod_protocol::Slot;
use synod_protocol::random::Random;

use super::cast::Cast;
use super::lesson::{Lesson, Next, OWN, Part};
use super::picture::picture;
use super::sandbox::Sandbox;
use super::tally::tally;
use super::verdict::{State, check_goals};
use model::Model;

fn is_long() -> bool {
    std::env::var_os("SYNOD_VIEW_ALL").is_some()
}

fn ask(request: Value) -> Result<Value, String> {
    super::answer(serde_json::from_value(request).unwrap()).map(|answer| json!(answer))
}

/// Every move that the page offers.
fn choices(sandbox: &Sandbox) -> Vec<String> {
    let picture = picture(sandbox, None);
    let envelopes = picture.envelopes.into_iter().filter_map(|envelope| envelope.arrives);
    let menus = picture.lanes.into_iter().flat_map(|lane| lane.can).map(|action| action.happens);
    // Both ends offer the same cut.
    let menus = menus.filter(|it| !it.starts_with("cut-") || it[4..6] < it[7..]);
    envelopes.flat_map(|name| ["", "x", "*"].map(|fate| format!("{name}{fate}"))).chain(menus).collect()
}

/// A sandbox whose every sentence is checked against the model.
struct Game<'a> {
    sandbox: Sandbox,
    model: Model,
    part: Option<&'a Part>,
    is_missed: bool,
}

impl<'a> Game<'a> {
    fn new(cast: Cast, part: Option<&'a Part>) -> Game<'a> {
        Game { sandbox: Sandbox::new(cast, None), model: Model::default(), part, is_missed: false }
    }

    fn play(&mut self, moment: &str) {
        let narrated =
            self.sandbox.play(moment).unwrap_or_else(|why| panic!("{why}: {:?}", self.sandbox.played()));
        let played = self.sandbox.played().to_vec();
        self.model.look(&self.sandbox);
        let mut page = format!("{} {}", narrated.what, narrated.why);
        if let Some(part) = self.part {
            let verdict = part.verdict(&self.sandbox, &played);
            if verdict.state == State::Met {
                assert!(!self.is_missed, "a dead end was none: {played:?}");
                assert!(
                    self.model.deserves(&part.done, &self.sandbox),
                    "`{}` is false: {played:?}",
                    part.done
                );
            }
            assert!(verdict.state <= State::Open || !verdict.reason.is_empty(), "no reason: {played:?}");
            self.is_missed |= verdict.state == State::Missed;
            page += &format!(" {}", verdict.reason);
        }
        let picture = picture(&self.sandbox, None);
        for lane in &picture.lanes {
            assert!(
                self.model.agrees_with(lane, &picture.slots, &self.sandbox),
                "{lane:?} is false: {played:?}"
            );
        }
        if let Err(claim) = self.model.check(&page, &json!(picture.race)) {
            panic!("`{claim}` is false in `{page}`: {played:?}");
        }
    }

    /// Delivers up to so many messages, oldest first.
    fn deliver(&mut self, most: usize) {
        for _ in 0..most {
            let Some(oldest) = self.sandbox.oldest_delivery() else { return };
            self.play(&oldest);
        }
    }

    /// Plays a few moves that the page offers. Most of them deliver a message, in any order.
    fn wander(&mut self, random: &mut Random) {
        let faults = 2 + random.below(10);
        for _ in 0..random.below(40) {
            let mut choices = choices(&self.sandbox);
            match random.below(faults + 2) {
                0 => {}
                1 => {
                    choices.retain(|it| it.starts_with("wait-p") || it.ends_with("-tea") || it.ends_with('x'))
                }
                2 => choices.retain(|it| it.as_bytes()[1].is_ascii_digit() || it.contains("-p")),
                _ if self.sandbox.oldest_delivery().is_none() => {
                    choices = Vec::from_iter(self.sandbox.next())
                }
                _ => choices.retain(|it| it.as_bytes()[1].is_ascii_digit() && !it.ends_with(['x', '*'])),
            }
            if let Some(choice) = choices.get(random.below(choices.len() as u64) as usize) {
                self.play(choice);
            }
        }
    }

    /// Presses Next to the end. There every order is served, or the page says why not.
    fn finish(&mut self) {
        for _ in 0..250 {
            let Some(next) = self.sandbox.next() else {
                let is_served = self.sandbox.clients().values().all(|client| client.order.is_none());
                return assert!(
                    is_served || self.sandbox.viable_proposers().is_err(),
                    "stuck: {:?}",
                    self.sandbox.played()
                );
            };
            self.play(&next);
        }
        panic!("Next leads nowhere: {}", self.sandbox.played()[..60].join("/"));
    }
}

#[test]
fn right_answers_solve_their_lesson_and_wrong_ones_get_their_reason() {
    let loaded =
        OWN.iter().map(|(name, text)| Lesson::load(name, text).map_err(|why| format!("{name}: {why}")));
    let complaints = loaded.flat_map(|loaded| loaded.map_or_else(|why| vec![why], |lesson| lesson.warnings));
    assert_eq!(complaints.collect::<Vec<_>>(), [""; 0]);
    for part in Lesson::own().iter().flat_map(|lesson| &lesson.parts) {
        assert!(!part.right.is_empty() && !part.wrong.is_empty(), "{}", part.task);
        assert!(part.wrong.iter().all(|answer| !answer.says.is_empty()), "{}", part.task);
        assert!(
            [&part.story, &part.task, &part.done].iter().all(|text| !text.replace("**", "").contains('*'))
        );
        let mut game = Game::new(part.cast, None);
        for moment in &part.script {
            game.play(moment);
            assert_ne!(
                check_goals(&game.sandbox, &part.goal).state,
                State::Met,
                "the story solves: {}",
                part.task
            );
        }
    }
}

#[test]
fn after_every_choice_the_page_tells_the_truth_to_the_end() {
    let mut games = 0;
    for part in Lesson::own().iter().flat_map(|lesson| &lesson.parts).filter(|part| part.mistake.is_none()) {
        let mut starts = std::collections::BTreeSet::from([part.script[..part.begin()].to_vec()]);
        for moments in part.right.iter().chain(&part.wrong).map(|answer| part.moments_of(answer)) {
            let mut game = Game::new(part.cast, Some(part));
            moments.iter().for_each(|moment| game.play(moment));
            game.finish();
            starts.extend(
                (part.fixed()..=moments.len()).filter(|_| is_long()).map(|over| moments[..over].to_vec()),
            );
        }
        for start in starts {
            for choice in choices(&part.after(&start).unwrap()) {
                let mut game = Game::new(part.cast, Some(part));
                start.iter().chain([&choice]).for_each(|moment| game.play(moment));
                game.finish();
                games += 1;
            }
        }
    }
    println!("{games} games");
}

/// Plays like a reader who never presses Next: delivers every message, and then does what the page
/// advises. That must solve the task, and an advised move must not end in the advice to go back.
fn follow_hints(lesson: &Lesson, part: usize, mut game: Game) {
    let mut was_advised = false;
    for _ in 0..200 {
        let played = game.sandbox.played().to_vec();
        if lesson.parts[part].verdict(&game.sandbox, &played).state == State::Met {
            return;
        }
        if let Some(delivery) = game.sandbox.oldest_delivery() {
            game.play(&delivery);
            continue;
        }

        let request = json!({ "lesson": lesson.name, "part": part, "moments": played, "step": played.len() });
        let page = ask(request).unwrap();
        let hint = page["hint"].as_str().unwrap_or_else(|| panic!("no next step: {played:?}"));
        let advice = hint.split("**").nth(1).unwrap();
        if let Some(kept) = advice.strip_prefix("go back to moment ") {
            assert!(!was_advised, "the advice led nowhere: {played:?}");
            game = Game::new(game.sandbox.cast(), game.part);
            played[..kept.parse().unwrap()].iter().for_each(|moment| game.play(moment));
            // The reader needs an idea here, so take that of the sample answer.
            let solution = lesson.parts[part].moments_of(&lesson.parts[part].right[0]);
            solution[game.sandbox.played().len()..].iter().for_each(|moment| game.play(moment));
        } else {
            let mut lanes = picture(&game.sandbox, None).lanes.into_iter();
            let menu = lanes.find(|lane| hint.contains(&format!("beside {}", lane.id))).unwrap().can;
            game.play(&menu.iter().find(|action| action.text == advice).unwrap().happens);
        }
        was_advised = true;
    }
    panic!("the advice has no end: {:?}", game.sandbox.played());
}

#[test]
fn after_random_moves_in_every_part_the_page_tells_the_truth_and_names_a_move_that_helps() {
    let seeds = match std::env::var("SYNOD_VIEW_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) => Vec::from_iter(0..if is_long() { 100 } else { 4 }),
    };
    let lessons = Lesson::own();
    for seed in seeds {
        let mut random = Random::new(seed);
        for lesson in &lessons {
            // Beside a run with a mistake, the reader has no moves.
            for (number, part) in lesson.parts.iter().enumerate().filter(|(_, it)| it.mistake.is_none()) {
                println!("SYNOD_VIEW_SEED={seed}: #learn/{}/{number}", lesson.name);
                let mut game = Game::new(part.cast, Some(part));
                let kept = part.fixed() + random.below((part.begin() - part.fixed() + 1) as u64) as usize;
                part.script[..kept].iter().for_each(|moment| game.play(moment));
                game.wander(&mut random);
                follow_hints(lesson, number, game);
            }
        }
    }
}

/// Presses Next until it does nothing. Returns each verdict, and all that the page has said.
fn press_next(part: &Part, mut moments: Vec<String>) -> (Vec<State>, String) {
    let (mut sandbox, mut states, mut page) = (part.after(&moments).unwrap(), Vec::new(), String::new());
    for _ in 0..250 {
        let verdict = part.verdict(&sandbox, &moments);
        states.push(verdict.state);
        page += &format!(
            " {} {}",
            verdict.reason,
            json!(tally(&sandbox, sandbox.highest_slot()))["values"][0]["note"]
        );
        match part.next(&sandbox, &moments) {
            Next::Play(moment) => {
                let narrated = sandbox.play(&moment).unwrap();
                page += &format!(" {} {}", narrated.what, narrated.why);
                moments.push(moment);
            }
            Next::Rewind(kept) => {
                moments.truncate(kept);
                sandbox = part.after(&moments).unwrap();
            }
            Next::Nothing => return (states, page),
        }
    }
    panic!("Next leads nowhere: {}", part.task);
}

#[test]
fn next_alone_finishes_every_part_in_the_words_of_the_paper() {
    for part in Lesson::own().iter().flat_map(|lesson| &lesson.parts) {
        assert!(part.paper.contains("section"), "{}", part.task);
        if part.mistake.is_some() {
            continue;
        }
        let (states, page) = press_next(part, part.script.clone());
        assert!(states.is_sorted_by(|one, next| one >= next), "{}: {states:?}", part.task);
        assert!(states[0] <= State::Open && states.ends_with(&[State::Met]), "{}: {states:?}", part.task);
        let page = [page.as_str(), &part.story, &part.task, &part.done].join(" ");
        for strange in ["vote", "ballot", "nothing is chosen", "nothing and"] {
            assert!(!page.contains(strange), "`{strange}` in: {page}");
        }
        for answer in &part.wrong {
            let (states, _) = press_next(part, part.moments_of(answer));
            assert_eq!(states.last(), Some(&State::Met), "after {answer:?}");
        }
    }
}

#[test]
fn the_advice_never_changes_the_setup() {
    for (moments, advice) in [(json!([]), "**Next**"), (json!(["kill-a1"]), "**Start over**")] {
        let page = ask(json!({ "lesson": "majority", "moments": moments })).unwrap();
        assert!(page["hint"].as_str().unwrap().contains(advice), "{}", page["hint"]);
    }
}

#[test]
fn a_disk_is_replaced_by_one_choice_whenever_it_is_made() {
    let lesson = Lesson::own().into_iter().find(|lesson| lesson.name == "disk").unwrap();
    for (part, before) in lesson.parts.iter().flat_map(|part| [0, 1, 4, 99].map(|before| (part, before))) {
        let mut game = Game::new(part.cast, Some(part));
        part.script.iter().for_each(|moment| game.play(moment));
        game.deliver(before);
        game.play("replace-a3");
        game.deliver(99);
        assert_eq!(check_goals(&game.sandbox, &part.goal).state, State::Met, "{:?}", game.sandbox.played());
    }
}

#[test]
fn a_participant_waits_for_the_decision_on_its_own_order_and_can_ask_for_it() {
    for first_slot in [Slot(1), Slot(2)] {
        let cast = Cast { clients: 1, proposers: 1, acceptors: 1, learners: 0, two_phase: true, first_slot };
        let mut game = Game::new(cast, None);
        for (moves, says) in [
            ("put-c1-tea c1-p1 p1-a1 a1-p1 p1-a1x", "said yes"),
            ("put-c1-coffee c1-p1 p1-a1 a1-p1 p1-a1 a1-p1", "said yes"),
            ("kill-p1 kill-a1 start-a1 start-p1 wait-a1 a1-p1 p1-a1", "is free"),
        ] {
            moves.split(' ').for_each(|next| game.play(next));
            assert!(picture(&game.sandbox, None).lanes[2].says.starts_with(says), "after {moves}");
        }
    }
}

#[test]
fn a_moment_of_several_moves_names_every_acceptor_and_every_report() {
    let what = |lesson: &str, part: usize, moment: usize| {
        ask(json!({ "lesson": lesson, "part": part })).unwrap()["told"][moment - 1]["what"].take()
    };
    assert_eq!(what("duel", 1, 16), "a1, a2 and a3 refuse proposal 2.p2 (tea).");
    assert_eq!(
        what("highest", 0, 17),
        "a3, a1 and a2 promise to accept no proposal below 3.p1. a1 reports that it accepted tea. \
         a2 reports that it accepted coffee."
    );
}

#[test]
fn a_shared_lesson_opens_though_it_uses_other_words() {
    let log = OWN.iter().find(|(name, _)| *name == "log").unwrap().1;
    let source =
        log.replace("is no-op", "is nothing").replace("accepted proposal 1.p1 (tea)", "voted for tea");
    let opened = ask(json!({ "source": source, "load": true })).unwrap();
    assert!(
        opened["lesson"]["warnings"][0].as_str().unwrap().contains("expects `voted for tea`"),
        "{opened}"
    );
}

#[test]
fn lessons_without_a_first_slot_count_from_slot_2() {
    for (name, text) in OWN {
        let text = text.replace(", first_slot = 1", "").replace("lot 2", "lot 3").replace("lot 1", "lot 2");
        assert_eq!(Lesson::load(name, &text).unwrap().warnings, [""; 0], "{name}");
    }
}

#[test]
fn messages_of_a_log_name_their_slots_and_a_redirect_is_no_refusal() {
    let shown = |lesson: &str, field: &str| -> Vec<Value> {
        let letters = ask(json!({ "lesson": lesson })).unwrap()["picture"]["letters"].take();
        letters.as_array().unwrap().iter().map(|letter| letter[field].clone()).collect()
    };
    for text in ["accept 1.p1: #1 tea", "accept 1.p1: #2 coffee", "accepted 1.p1: #2 coffee"] {
        assert!(shown("log", "text").contains(&json!(text)), "{text}");
    }
    assert!(shown("duel", "text").contains(&json!("accept 1.p1: tea")));
    assert!(shown("duel", "fate").contains(&json!("refused")));
    let fates = shown("log", "fate");
    assert!(fates.contains(&json!("redirected")) && !fates.contains(&json!("refused")), "{fates:?}");
}

#[test]
fn next_ends_every_duel() {
    for seed in 0..if is_long() { 600 } else { 25 } {
        println!("seed {seed}");
        let mut random = Random::new(seed);
        let mut game = Game::new(
            Cast {
                clients: 2,
                proposers: 2,
                acceptors: 3,
                learners: 1,
                two_phase: false,
                first_slot: Slot::FIRST,
            },
            None,
        );
        game.wander(&mut random);
        game.finish();
    }
}

#[test]
fn two_runs_are_the_same_until_the_leader_chooses() {
    let at = |step: usize| ask(json!({ "lesson": "highest", "part": 1, "step": step })).unwrap();
    let (before, end) = (at(18), at(21));
    assert_eq!(before["picture"], before["twin"]["picture"]);
    assert_eq!(end["picture"]["race"]["title"], "Slot 1: coffee is chosen");
    assert_eq!(end["twin"]["told"][20]["mark"], "broken");
    assert_eq!(end, at(21), "the same moves give the same picture");
}

#[test]
fn bad_questions_and_lessons_get_an_answer_that_helps() {
    let cast = |acceptors| json!({ "clients": 1, "proposers": 1, "acceptors": acceptors, "learners": 1 });
    let lesson = |old, new| json!({ "source": OWN[0].1.replace(old, new), "load": true });
    for (request, help) in [
        (json!({ "cast": cast(3), "moments": ["dance"] }), "moves look like"),
        (json!({ "cast": cast(3), "moments": ["p1-a2"] }), "no such message"),
        (json!({ "cast": cast(3), "moments": ["kill-a9"] }), "there is no a9"),
        (json!({ "cast": cast(90) }), "1 to 7 acceptors"),
        (json!({}), "neither a lesson nor a cast"),
        (json!({ "run": "{}" }), "can't parse the judge's recorded run"),
        (lesson("c1 has tea", "a1 has tea"), "is not a valid goal"),
        (lesson("c1 has tea", "c2 has tea"), "the cast has no c2"),
        (lesson("first_slot = 1", "first_slot = 0"), "is 1 or 2"),
        (lesson("begin = 2", "begin = 3"), "which has 2"),
        (lesson("put-c1-tea", "a1-p1"), "part 1: moment 2: `a1-p1` can't happen"),
        (lesson("goal = [\"tea", "goal = [\"juice"), "right answer 1 doesn't meet the goal"),
    ] {
        let said = ask(request).unwrap_err();
        assert!(said.contains(help), "{said}");
    }
}
