//! Writes mistakes into source code, each behind a switch. `SYNOD_MUTANT` names the switches that
//! are on in a process, with commas. If it names a folder, none is on, and each that is reached
//! leaves a file there.

use std::ops::Range;
use std::path::PathBuf;

/// The variable that names a switch.
pub(crate) const VARIABLE: &str = "SYNOD_MUTANT";

/// Tells whether a switch is on. Each crate with switches gets this function.
pub(crate) const FUNCTION: &str = r#"
#[inline]
fn mutant(name: &'static str) -> bool {
    use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
    static ALL_OFF: AtomicBool = AtomicBool::new(false);
    static ON: std::sync::LazyLock<Vec<String>> = std::sync::LazyLock::new(|| {
        let names = std::env::var("SYNOD_MUTANT").unwrap_or_default();
        ALL_OFF.store(names.is_empty(), Relaxed);
        if names.starts_with('/') { vec![names] } else { names.split(',').map(String::from).collect() }
    });
    static NOTED: std::sync::Mutex<Vec<&str>> = std::sync::Mutex::new(Vec::new());
    #[cold]
    #[inline(never)]
    fn is_on(name: &'static str) -> bool {
        if let [b'/', ..] = ON[0].as_bytes() && !NOTED.lock().unwrap().contains(&name) {
            NOTED.lock().unwrap().push(name);
            let _ = std::fs::write(format!("{}/{name}", ON[0]), "");
        }
        ON.iter().any(|on| on == name)
    }
    !ALL_OFF.load(Relaxed) && is_on(name)
}
"#;

/// One place of a mistake.
#[derive(Clone, Debug)]
pub(crate) struct Switch {
    /// A bug's name, or a random mistake's number.
    pub(crate) name: String,
    /// The file, seen from the project's directory.
    pub(crate) path: PathBuf,
    /// Bytes of the file: an expression, or statements up to a `;`.
    pub(crate) at: Range<usize>,
    /// What stands there while the switch is on.
    pub(crate) put: String,
}

/// The source with these switches. Lines stay where they are.
pub(crate) fn insert<'a>(source: &str, switches: impl Iterator<Item = &'a Switch>) -> String {
    // What is inserted where. At one place, inner code ends first, and outer code begins first.
    let mut pieces: Vec<(usize, bool, isize, String)> = Vec::new();
    for Switch { name, at, put, .. } in switches {
        let (length, put) = (at.len() as isize, put.replace('\n', " "));
        let (open, close) = if source[at.clone()].ends_with(';') { ("", "") } else { ("(", ")") };
        pieces.push((
            at.start,
            true,
            -length,
            format!("{open}if crate::mutant({name:?}) {{ {put} }} else {{ "),
        ));
        pieces.push((at.end, false, length, format!(" }}{close}")));
    }
    pieces.sort();
    let (mut text, mut from) = (String::new(), 0);
    for (at, _, _, piece) in pieces {
        text += &source[from..at];
        text += &piece;
        from = at;
    }
    text + &source[from..]
}

/// The names of the switches in a line of code.
pub(crate) fn names(line: &str) -> impl Iterator<Item = String> {
    line.split("crate::mutant(\"").skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.into()))
}
