//! The page that shows Paxos, in a real browser: by mouse, by keyboard, shared, and live.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use synod_tests::{Block, Daemons, cluster_text, command, new_folder};

use crate::browser::Browser;
use crate::supervisor::Supervisor;

const LEFT: char = '\u{E012}';
const RIGHT: char = '\u{E014}';
const TAB: char = '\u{E004}';
const ENTER: char = '\u{E007}';
/// True once the lesson's task is done.
const DONE: &str = "document.querySelector('.task.won')";
const SENTENCE: &str = "document.querySelector('.now h3').textContent";

/// A running `synod-view`; it ends when this is dropped.
struct View {
    process: Child,
    address: String,
}

impl View {
    fn start(arguments: &[&str]) -> View {
        View::serve(command("synod-view").args(arguments))
    }

    /// A demo cluster on `ports`. Its leader changes only when it is killed, however loaded the
    /// machine is.
    fn demo(ports: &Block) -> View {
        let folder = new_folder("page");
        let file = folder.join("cluster.toml");
        let tuning = "[tuning]\nsegment_bytes = 1048576\nelection_timeout_ms = 3000";
        std::fs::write(&file, cluster_text(ports, (3, 2, 2), tuning)).unwrap();
        let view = View::start(&["demo", "--port", "0", "--cluster", file.to_str().unwrap()]);
        std::fs::remove_dir_all(folder).unwrap();
        view
    }

    fn serve(command: &mut Command) -> View {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
        let address =
            lines.find_map(|line| Some(line[line.find("http://")?..].split([' ', ')']).next()?.to_string()));
        std::thread::spawn(move || lines.for_each(drop));
        View { process, address: address.expect("synod-view prints its address") }
    }
}

impl Drop for View {
    fn drop(&mut self) {
        let pid = rustix::process::Pid::from_child(&self.process);
        // It may have ended by itself.
        let _asked = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
        let _waited = self.process.wait();
    }
}

fn browser() -> Option<Browser> {
    let opened = Browser::open();
    if let Err(why) = &opened {
        synod_tests::skip(format!("the page needs chromium and chromedriver: {why}"));
    }
    opened.ok()
}

#[test]
fn a_lesson_is_solved_by_mouse_and_by_keyboard_and_shared() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    learn(&browser, &view);

    // A mistake that the judge has found opens on the board.
    let silent = r#"while read -r line; do echo '{"type":"done"}'; done"#;
    let judge =
        View::start(&["judge", "acceptor", "--schedules=3", "--show", "--port=0", "--", "sh", "-c", silent]);
    browser.go(&judge.address);
    browser.click("#next");
    browser.wait_until(&format!("{SENTENCE}.startsWith('You get prepare')"));
}

#[test]
fn explanations_and_errors_are_seen_in_a_small_window() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    let is_seen = |selector: &str| {
        browser.wait_until(&format!(
            "(box => box?.top >= 0 && box.bottom <= document.querySelector('footer').offsetTop)\
             (document.querySelector('{selector}')?.getBoundingClientRect())"
        ));
    };
    for (lesson, width, height) in [("duel", 1366, 650), ("log", 1280, 600), ("minority", 1920, 700)] {
        browser.resize(width, height);
        browser.go(&format!("{}#learn/{lesson}", view.address));
        browser.wait_until(&format!("location.hash.startsWith('#learn/{lesson}/')"));
        is_seen(".now");
        browser.evaluate("scrollTo(0, 9999)");
        browser.drop_file("faulty.toml", "title = 3");
        is_seen(".trouble");
    }
    for mistyped in ["learn/duel/-1", "learn/duel/0/1.5", "learn/%zz", "play/2-x-3-1"] {
        browser.go("about:blank");
        browser.go(&format!("{}#{mistyped}", view.address));
        browser.wait_until("document.querySelector('.trouble')?.textContent.includes('is mistyped')");
    }
}

#[test]
fn every_click_counts_while_the_answers_are_late() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    browser.go(&format!("{}#learn/agreement/0/3/wait-p1/put-c1-tea/wait-p1", view.address));
    browser.wait_until("document.querySelector('[data-move]')");
    browser.evaluate(
        "void (window.fetch = ((fetch, gate) => (...all) => gate.then(() => fetch(...all)))\
         (fetch.bind(window), new Promise(open => (window.release = open))))",
    );
    // The second message becomes the oldest, and a double click delivers a message once.
    for message in ["p1-a1", "p1-a1.2", "p1-a2", "p1-a2"] {
        browser.click(&format!("[data-move='{message}']"));
    }
    browser.evaluate("document.querySelector(\"[data-move='c1-p1']\").focus()");
    browser.press(&['X', RIGHT]);
    browser.evaluate("release()");
    browser.wait_until("location.hash.endsWith('/wait-p1/p1-a1/p1-a1/p1-a2/c1-p1x/p1-a3')");
}

#[test]
fn each_worksheet_is_one_page_and_asks_for_no_click() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    browser.go(&format!("{}#print", view.address));
    browser.wait_until("document.querySelector('.lanes svg')");
    assert_eq!(browser.evaluate("document.querySelectorAll('article').length"), browser.print());
    let for_screens = "document.body.innerText.match(/click|press |⋮|(go|step) back/gi)";
    assert_eq!(browser.evaluate(for_screens), serde_json::Value::Null);
}

#[test]
#[ignore = "takes a minute; scripts/check.sh runs it"]
fn next_alone_finishes_every_lesson_at_every_width() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    browser.go(&view.address);
    browser.wait_until("document.querySelector('#next')");
    let lessons = browser.evaluate("fetch('contents').then(answer => answer.json())")["lessons"].take();
    assert!(lessons.as_array().unwrap().len() >= 11, "{lessons}");
    for width in [360, 900, 1400] {
        browser.resize(width, 800);
        // The board has followed once the lanes fill their column.
        browser.wait_until(&format!(
            "innerWidth === {width} && (lanes => lanes.firstChild?.clientWidth === lanes.clientWidth)\
             (document.querySelector('.lanes'))"
        ));
        for lesson in lessons.as_array().unwrap() {
            let name = &lesson["name"];
            browser.evaluate(&format!("void (\n{})({name})", include_str!("press_next.js")));
            while browser.evaluate("reader.ended") != true {
                let presses = browser.evaluate("reader.presses");
                // The deadline holds for a few presses, so a slow machine may take its time.
                browser.wait_until(&format!("reader.ended || reader.presses > {presses} + 4"));
            }
            let reader = browser.evaluate("reader");
            assert_eq!(reader["complaints"], serde_json::json!([]), "{name} at {width} pixels");
            assert_eq!(
                reader["parts"],
                lesson["parts"].as_array().unwrap().len(),
                "{name} at {width} pixels"
            );
        }
    }
}

#[test]
#[ignore = "waits for the browser's limit to end; scripts/check.sh runs it"]
fn a_link_is_followed_after_more_steps_than_the_browser_allows() {
    let Some(browser) = browser() else { return };
    let view = View::start(&["play", "--port", "0"]);
    browser.go(&view.address);
    browser.wait_until("document.querySelector('#next')");
    let shown = browser.evaluate("location.href");
    browser.evaluate(
        "(() => { navigator.clipboard.writeText = async text => (window.shared = text); \
         for (let i = 0; i < 500; i++) history.replaceState(null, '', location.hash); \
         document.querySelector('a[href=\"#play\"]').click(); \
         document.querySelector('header .right button').click() })()",
    );
    assert_eq!(browser.evaluate("shared.split('~')[0]"), shown, "Share names another page");
    browser.wait_until("document.querySelector('h1').textContent === 'Play'");
}

#[test]
#[ignore = "needs the roles as WebAssembly, which CI doesn't build; `scripts/check.sh page` runs it"]
fn not_in_ci_a_site_works_on_a_plain_web_server_and_then_without_it() {
    let Ok(wasm) = std::env::var("SYNOD_WASM") else {
        return synod_tests::skip("the site needs the roles as WebAssembly: scripts/check.sh page");
    };
    let Some(browser) = browser() else { return };
    let folder = new_folder("site");
    std::fs::write(folder.join("short.toml"), teachers_lesson()).unwrap();
    let site = ["site", "paxos", "--lessons", ".", "--wasm", &wasm];
    assert!(command("synod-view").args(site).current_dir(&folder).status().unwrap().success());
    let mut view = View::serve(
        Command::new("python3")
            .args(["-um", "http.server", "-b", "127.0.0.1", "0"])
            .current_dir(&folder)
            .stderr(Stdio::null()),
    );
    view.address += "paxos/";
    learn(&browser, &view);
    browser.wait_until("navigator.serviceWorker.controller");

    // A teacher pastes the copied HTML into a page of another origin.
    browser.go(&format!("{}#learn/short", view.address));
    browser.wait_until("location.hash.startsWith('#learn/short/')");
    browser.evaluate("void (navigator.clipboard.writeText = async text => (window.shared = text))");
    browser.click(".extras button");
    std::fs::write(folder.join("course.html"), browser.evaluate("shared").as_str().unwrap()).unwrap();
    browser.go(&view.address.replace("127.0.0.1", "localhost").replace("paxos/", "course.html"));
    browser.enter_frame();
    browser.click("[data-move='p1-a2']");
    browser.wait_until(&format!("{DONE} && !document.querySelector('header').offsetHeight"));

    let address = format!("{}?embed#learn/short", view.address);
    drop(view);
    browser.go(&address);
    browser.click("[data-move='p1-a2']");
    browser.wait_until(DONE);
    std::fs::remove_dir_all(folder).unwrap();
}

/// The example in the manual.
fn teachers_lesson() -> &'static str {
    let mut blocks = include_str!("../../../deploy/docs/learn.md").split("```");
    blocks.find_map(|block| block.strip_prefix("toml")).unwrap()
}

/// What a student does with the page.
fn learn(browser: &Browser, view: &View) {
    let duel = format!("{}#learn/duel", view.address);

    // By mouse: back to the moment before p2 asked a2, and then p1's question arrives first.
    browser.go(&duel);
    browser.click(".stop:nth-of-type(8)");
    browser.wait_until("document.querySelector('.where').textContent.startsWith('moment 8 ')");
    browser.click("[data-move='p1-a2']");
    browser.wait_until(DONE);
    let (solved, sentence) = (browser.evaluate("location.href"), browser.evaluate(SENTENCE));
    assert!(sentence.as_str().unwrap().contains("tea is chosen"), "{sentence}");
    browser.click("#back");
    browser.wait_until(&format!("!{DONE}"));

    // By keyboard alone.
    browser.go("about:blank");
    browser.go(&duel);
    browser.wait_until("document.querySelector('.where')?.textContent.startsWith('moment 14 ')");
    browser.press(&[LEFT; 6]);
    browser.wait_until("document.querySelector('.where').textContent.startsWith('moment 8 ')");
    for _ in 0..80 {
        if browser.evaluate("document.activeElement.dataset.move") == "p1-a2" {
            break;
        }
        browser.press(&[TAB]);
    }
    browser.press(&[ENTER]);
    browser.wait_until(DONE);

    // Somebody else opens the shared address, and sees the same.
    browser.go("about:blank");
    browser.go(solved.as_str().unwrap());
    browser.wait_until(DONE);
    assert_eq!(browser.evaluate(SENTENCE), sentence);

    // After many quick steps a browser refuses to change the address, silently or with an error.
    for refusal in ["", "throw new Error('too often')"] {
        browser.click("#back");
        browser.wait_until(&format!("!{DONE}"));
        browser.evaluate(&format!("void (history.replaceState = () => {{ {refusal} }})"));
        browser.evaluate("void (navigator.clipboard.writeText = async text => (window.shared = text))");
        browser.click("#next");
        browser.wait_until(DONE);
        browser.click("header .right button");
        assert_eq!(browser.evaluate("shared.split('~')[0]"), solved, "Share names another moment");
        assert_eq!(browser.evaluate("document.querySelectorAll('.trouble').length"), 0);
        browser.evaluate("delete history.replaceState, delete window.shared");
        browser.wait_until(&format!("location.href === {solved}"));
    }

    // At every width the page fits, and no choice covers another.
    browser.go(&format!("{}#learn/highest", view.address));
    for width in [1400, 900, 640, 360] {
        browser.resize(width, 800);
        browser.wait_until(&format!(
            "(all => all.length === 3 && all.every((a, i) => a.width > 99 && a.right <= {width} && \
             all.slice(0, i).every(b => b.bottom <= a.top || b.right <= a.left)))\
             ([...document.querySelectorAll('[data-move]')].map(it => it.getBoundingClientRect())) \
             && document.documentElement.scrollWidth <= {width}"
        ));
    }
    browser.resize(1400, 800);

    // A dropped lesson travels in the address.
    browser.drop_file("short.toml", teachers_lesson());
    browser.wait_until("location.hash.startsWith('#learn/@')");
    let dropped = browser.evaluate("location.href");
    browser.go("about:blank");
    browser.go(dropped.as_str().unwrap());
    browser.click("[data-move='p1-a2']");
    browser.wait_until(DONE);

    let elsewhere = "performance.getEntriesByType('resource').map(entry => entry.name).filter(name => !name.startsWith(location.origin))";
    assert_eq!(browser.evaluate(elsewhere), serde_json::json!([]), "the page asks other hosts");
}

#[test]
fn a_live_cluster_shows_how_an_acceptor_is_killed_and_comes_back() {
    let Some(browser) = browser() else { return };
    let ports = Block::claim();
    let view = View::demo(&ports);
    browser.go(&view.address);
    browser.wait_until("document.querySelector('h1')?.textContent.startsWith('Working')");
    browser.click(".switch input");
    browser.click("[aria-label='Kill a2']");
    browser.click("[aria-label='Start a2']");
    browser.wait_until("document.querySelector(\"[aria-label='Kill a2']\")");
    browser.wait_until("document.querySelector('.race').textContent.includes('a2 stopped answering')");
    // At every width the headline has room, and the timeline is whole, with labels that don't
    // touch.
    for width in [900, 360] {
        browser.resize(width, 800);
        browser.wait_until(&format!(
            "(labels => labels.length > 1 && labels.every((label, i) => label.right <= {width} && \
             labels.slice(0, i).every(other => other.right < label.left || label.right < other.left)))\
             ([...document.querySelectorAll('.lanes text')].filter(text => /ago$|^now$/.test(text.textContent))\
             .map(text => text.getBoundingClientRect())) && document.querySelector('h1').clientWidth > {width} * 0.8"
        ));
    }
    let host = view.address.split('/').nth(2).unwrap();
    let token = view.address.split(['?', '#']).nth(1).unwrap();
    let status = |request: &str, name: &str| {
        let mut stream = TcpStream::connect(host).unwrap();
        write!(stream, "{request} HTTP/1.1\r\nHost: {name}\r\n\r\n").unwrap();
        BufReader::new(stream).lines().next().unwrap().unwrap()[9..12].to_string()
    };
    let wrong = format!("GET /live?token={:032}", 0);
    for request in ["POST /live", "GET /live", "GET /live?token=", &wrong, "GET /journey", "GET /minute"] {
        assert_eq!(status(request, host), "403", "{request}");
    }
    for request in ["GET /", "GET /contents", &format!("GET /live?{token}")] {
        assert_eq!(
            [status(request, host), status(request, &host.replace("127.0.0.1", "other.example"))],
            ["200", "403"],
            "{request}"
        );
    }
}

#[test]
fn the_minute_in_which_the_leader_was_killed_is_stepped_through_and_saved() {
    let Some(browser) = browser() else { return };
    let ports = Block::claim();
    let view = View::demo(&ports);
    browser.go(&view.address);
    browser.wait_until("document.querySelector('h1')?.textContent.startsWith('Working')");
    browser.click(".switch input");
    let leader = "document.querySelector('.figures span:last-child b').textContent";
    browser.wait_until(&format!("{leader} !== 'nobody'"));
    let killed = browser.evaluate(leader).as_str().unwrap().to_string();
    browser.click(&format!("[aria-label='Kill {killed}']"));
    browser.wait_until(&format!("!['nobody', '{killed}'].includes({leader})"));
    let elected = browser.evaluate(leader).as_str().unwrap().to_string();
    browser.click("#minute");

    let step = "document.querySelector('.where').textContent";
    // Step by step to the death of the leader, and on to the election.
    for wanted in [format!("{killed} stops answering."), format!("have promised: {elected} leads.")] {
        let found = format!("{SENTENCE}.endsWith('{wanted}')");
        browser.wait_until("document.querySelector('#next')");
        while browser.evaluate(&found) != true {
            assert_eq!(
                browser.evaluate("document.querySelector('#next').disabled"),
                false,
                "no moment says: {wanted}"
            );
            let step = browser.evaluate(step);
            browser.press(&[RIGHT]);
            browser.wait_until(&format!("document.querySelector('.where').textContent !== {step}"));
        }
    }
    assert_eq!(
        browser.evaluate("document.querySelectorAll('[aria-haspopup]').length"),
        0,
        "nothing can be changed"
    );

    // The saved file shows the same where no cluster is.
    let list = "[...document.querySelectorAll('.stop title')].map(title => title.textContent).join()";
    let text = browser.evaluate(list);
    browser.evaluate(
        "(() => { HTMLAnchorElement.prototype.click = () => {}; \
         URL.createObjectURL = blob => { blob.text().then(text => (window.saved = text)); return '' } })()",
    );
    browser.click("#save");
    browser.wait_until("window.saved");
    let saved = browser.evaluate("window.saved");
    let other = View::start(&["play", "--port", "0"]);
    let drop = |text: &str| browser.drop_file("minute.json", text);
    browser.go(&other.address);
    browser.wait_until("document.querySelector('#next')");
    drop("{}");
    browser.wait_until("document.querySelector('.trouble')?.textContent.includes('saved minute of Synod')");
    drop(saved.as_str().unwrap());
    browser.wait_until("document.querySelector('#save')");
    assert_eq!(browser.evaluate(list), text);
}

#[tokio::test]
async fn a_partition_is_drawn_and_logged_beside_the_use_of_resources() {
    let Some(browser) = browser() else { return };
    let daemons = Daemons::prepare("page-partition", (3, 2, 2), "");
    let supervisor = Supervisor::ready(&daemons, &["up", "--relays"]).await;
    daemons.client().limit_total_bytes(1 << 20).await.unwrap();
    daemons.client().put("k", vec![0; 300 << 10]).await.unwrap();

    let view = View::start(&["live", "--port", "0", "--cluster", daemons.file.to_str().unwrap()]);
    browser.go(&view.address);
    let shows = |selector: &str, pattern: &str| {
        browser.wait_until(&format!("/{pattern}/.test(document.querySelector('{selector}')?.textContent)"))
    };
    shows(".resources", "Quota.*300.* of 1.0 MiB.*Disk.* of .*free.*Memory.* of ");

    supervisor.control("cut a1,p1,l1", 0, "").await;
    shows(".partition", "side 1 a2 a3 p2 l2.*side 2 a1 p1 l1");
    shows(".race", "A partition began");
    browser.wait_until(
        "[...document.querySelectorAll('.cut-off')].slice(-3).map(it => it.dataset.id).join() === 'p1,a1,l1'",
    );
    shows(".lanes", "side 2");
    browser.screenshot("partition");

    supervisor.control("heal", 0, "").await;
    shows(".race", "The partition ended");
    browser.wait_until("!document.querySelector('.partition')");
}
