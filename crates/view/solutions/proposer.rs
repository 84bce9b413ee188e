//! A proposer: rustc proposer.rs && synod-view judge proposer -- ./proposer
//! `synod-view judge --help` explains the lines and the rules.

// What you send, with println! as in the last line:
// {"type":"save","state":"4"}
// {"type":"prepare","ballot":4}
// {"type":"accept","ballot":4,"value":"tea"}
// {"type":"chosen","value":"tea"}
fn main() {
    let (mut acceptors, mut mine, mut phase, mut highest, mut value) = (0, 0, 0, 0, String::new());
    let mut heard = std::collections::BTreeSet::<i64>::new();
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let text = |field: &str| {
            let rest = line.split(&format!("\"{field}\":")).nth(1).unwrap_or("");
            rest.split([',', '}']).next().unwrap_or("").trim_matches('"').to_string()
        };
        let number = |field: &str| text(field).parse::<i64>().unwrap_or(0);
        let (kind, ballot) = (text("type"), number("ballot"));
        if kind == "start" {
            // Your last proposal number. The next is 2 higher.
            mine = text("state").parse().unwrap_or(number("id") - 2);
            (acceptors, phase, highest, value) = (number("acceptors") as usize, 0, 0, String::new());
            heard.clear();
        } else if kind == "propose" { // with text("value")
            // Gap: save a new proposal number of your own, and send prepare (Phase 1a).
            (mine, phase, highest, value) = (mine + 2, 1, 0, text("value"));
            heard.clear();
            println!(r#"{{"type":"save","state":"{mine}"}}"#);
            println!(r#"{{"type":"prepare","ballot":{mine}}}"#);
        } else if kind == "promise" { // with from, voted and value
            // Gap: with a majority of promises, send accept (Phase 2a). For which value?
            if phase == 1 && ballot == mine && heard.insert(number("from")) {
                if number("voted") > highest {
                    (highest, value) = (number("voted"), text("value"));
                }
                if heard.len() > acceptors / 2 {
                    phase = 2;
                    heard.clear();
                    println!(r#"{{"type":"accept","ballot":{mine},"value":"{value}"}}"#);
                }
            }
        } else if kind == "accepted" { // with from
            // Gap: once a majority has accepted, say chosen.
            if phase == 2 && ballot == mine && heard.insert(number("from")) && heard.len() > acceptors / 2 {
                println!(r#"{{"type":"chosen","value":"{value}"}}"#);
            }
        }
        println!(r#"{{"type":"done"}}"#);
    }
}
