//! An acceptor: rustc acceptor.rs && synod-view judge acceptor -- ./acceptor
//! `synod-view judge --help` explains the lines and the rules.

// What you send, with println! as in the last line:
// {"type":"save","state":"4 4 tea"}
// {"type":"promise","ballot":4,"voted":4,"value":"tea"}
// {"type":"accepted","ballot":4}
// {"type":"refuse","ballot":4,"promised":4}
fn main() {
    let (mut promised, mut voted, mut value) = (0_i64, 0_i64, String::new());
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let text = |field: &str| {
            let rest = line.split(&format!("\"{field}\":")).nth(1).unwrap_or("");
            rest.split([',', '}']).next().unwrap_or("").trim_matches('"').to_string()
        };
        let number = |field: &str| text(field).parse::<i64>().unwrap_or(0);
        let (kind, ballot) = (text("type"), number("ballot"));
        if kind == "start" {
            let state = text("state");
            let word = |at| state.split(' ').nth(at).unwrap_or("").to_string();
            (promised, voted, value) = (word(0).parse().unwrap_or(0), word(1).parse().unwrap_or(0), word(2));
        } else if kind == "prepare" {
            // Gap: promise and report what you have accepted, or refuse (Phase 1b).
            if ballot >= promised {
                promised = ballot;
                println!(r#"{{"type":"save","state":"{promised} {voted} {value}"}}"#);
                println!(r#"{{"type":"promise","ballot":{ballot},"voted":{voted},"value":"{value}"}}"#);
            } else {
                println!(r#"{{"type":"refuse","ballot":{ballot},"promised":{promised}}}"#);
            }
        } else if kind == "accept" { // with text("value")
            // Gap: accept the proposal and say accepted, or refuse (Phase 2b).
            if ballot >= promised {
                (promised, voted, value) = (ballot, ballot, text("value"));
                println!(r#"{{"type":"save","state":"{promised} {voted} {value}"}}"#);
                println!(r#"{{"type":"accepted","ballot":{ballot}}}"#);
            } else {
                println!(r#"{{"type":"refuse","ballot":{ballot},"promised":{promised}}}"#);
            }
        }
        println!(r#"{{"type":"done"}}"#);
    }
}
