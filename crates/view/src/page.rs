//! The page's files and its list of lessons: for the server, or as a folder that needs none.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use serde::Serialize;
use synod_console::eprintln;

use crate::play::Lesson;
use crate::trace::Trace;

macro_rules! files {
    ($($name:literal)+) => { &[$(($name, include_str!(concat!("page/", $name)))),+] };
}

/// The page's files: name and text.
pub(crate) const FILES: &[(&str, &str)] = files!("index.html" "style.css" "address.js" "app.js" "board.js" "dom.js" "draw.js" "engine.js" "lesson.js" "live.js" "recording.js");

/// Where the roles lie as WebAssembly, from this program's folder: in a release, and in a build.
const WASM: [&str; 2] = ["../share/synod/synod_view.wasm", "../wasm32-unknown-unknown/page/synod_view.wasm"];

/// What the page asks for first.
#[derive(Serialize)]
pub struct Contents {
    version: &'static str,
    /// Whether a cluster is watched.
    pub(crate) live: bool,
    /// Whether the roles run in the browser.
    alone: bool,
    lessons: Vec<Lesson>,
    /// What the judge has found.
    pub run: Option<Trace>,
}

impl Contents {
    /// Synod's lessons, and those in a teacher's folder. A file replaces the lesson of its name.
    pub fn new(folder: Option<&Path>) -> Result<Contents> {
        let mut lessons = Lesson::own();
        for path in folder.map(lesson_files).transpose()?.unwrap_or_default() {
            let text = fs::read_to_string(&path)
                .with_context(|| format!("can't read {} as UTF-8 text", path.display()))?;
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            let lesson = Lesson::load(&name, &text).map_err(|why| anyhow!("{}: {why}", path.display()))?;
            lesson.warnings.iter().for_each(|warning| eprintln!("warning: {}: {warning}", path.display()));
            match lessons.iter_mut().find(|known| known.name == name) {
                Some(known) => *known = lesson,
                None => lessons.push(lesson),
            }
        }
        Ok(Contents { version: env!("CARGO_PKG_VERSION"), live: false, alone: false, lessons, run: None })
    }

    /// Writes a folder that any web server can serve. Other files in it stay.
    pub fn write(self, folder: &Path, wasm: Option<PathBuf>) -> Result<()> {
        let program = std::env::current_exe()?;
        let wasm = wasm.or_else(|| WASM.iter().map(|path| program.with_file_name(path)).find(|path| path.is_file())).context(
            "can't find synod_view.wasm\nhint: build it with scripts/page.sh in Synod's source, or pass a \
             release's share/synod/synod_view.wasm with --wasm",
        )?;
        let roles = fs::read(&wasm).with_context(|| format!("can't read {}", wasm.display()))?;
        ensure!(
            roles.starts_with(b"\0asm"),
            "{} is not a WebAssembly file\nhint: build synod_view.wasm with scripts/page.sh",
            wasm.display()
        );
        let contents = serde_json::to_vec(&Contents { alone: true, ..self })?;
        let mut files = vec![("synod_view.wasm", &roles[..]), ("contents", &contents[..])];
        files.extend(FILES.iter().map(|(name, text)| (*name, text.as_bytes())));
        let names: Vec<&str> = files.iter().map(|(name, _)| *name).collect();
        let offline = format!("const FILES = {names:?};\n{}", include_str!("page/offline.js"));
        files.push(("offline.js", offline.as_bytes()));
        if !folder.join(files[0].0).exists() {
            for path in files.iter().map(|(name, _)| folder.join(name)) {
                ensure!(
                    !path.exists(),
                    "{} already exists, and belongs to another site\nhint: choose a new directory",
                    path.display()
                );
            }
        }
        let written = fs::create_dir_all(folder)
            .and_then(|()| files.iter().try_for_each(|(name, bytes)| fs::write(folder.join(name), bytes)));
        written.with_context(|| format!("can't write into {}", folder.display()))
    }
}

/// The lessons in a folder, in the order of their names.
fn lesson_files(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in
        fs::read_dir(folder).with_context(|| format!("can't read the directory {}", folder.display()))?
    {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        paths.extend((name.ends_with(".toml") && !name.starts_with('.')).then(|| entry.path()));
    }
    ensure!(!paths.is_empty(), "{} contains no lesson files (*.toml)", folder.display());
    paths.sort();
    Ok(paths)
}
