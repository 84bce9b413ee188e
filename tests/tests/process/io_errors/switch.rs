//! Makes system calls of a process fail, through `preload.c`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

/// `preload.c`, compiled.
pub(super) fn library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let library = Path::new(env!("CARGO_TARGET_TMPDIR")).join("preload.so");
        let new = library.with_extension(std::process::id().to_string());
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/process/io_errors/preload.c");
        let made =
            Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&new, &source]).arg("-ldl").status();
        assert!(made.unwrap().success());
        fs::rename(new, &library).unwrap();
        library
    })
}

/// Turns failing calls on and off.
pub(crate) struct Switch(File);

impl Switch {
    /// For these calls of `command`, on files at `path`.
    pub(crate) fn new(command: &mut Command, calls: &str, error: i32, path: &Path) -> Switch {
        let file = path.with_extension("switch");
        fs::write(&file, [0, 0]).unwrap();
        command.env("LD_PRELOAD", library()).env("IO_ERROR_SWITCH", &file).env("IO_ERROR_PATH", path);
        command.env("IO_ERROR_CALLS", format!(" {calls} ")).env("IO_ERROR_ERRNO", error.to_string());
        Switch(File::options().read(true).write(true).open(file).unwrap())
    }

    pub(crate) fn set(&self, is_on: bool) {
        self.0.write_all_at(&[is_on.into()], 0).unwrap();
    }

    pub(super) fn has_struck(&self) -> bool {
        let mut struck = [0];
        self.0.read_exact_at(&mut struck, 1).unwrap();
        struck == [1]
    }
}
