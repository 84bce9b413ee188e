//! Runs conversions in a child process that is killed, finds its disk full, or has little memory.
//! The child is this test program, with `interrupt.c` preloaded. This doesn't test power loss.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Command, Output};

use bytes::Bytes;
use rustix::process::{Resource, Rlimit, setrlimit};
use synod_engine::Options;
use synod_engine::checkpoint_files::CheckpointError;
use synod_engine::conversion::{Contents, ConversionError, contents, prepare_store};
use synod_engine::lsm::find_owner;
use synod_journal::Directory;

use super::{
    LEARNER, LIMITS, OPTIONS, Shape, copy_folder, folder, in_memory, names, on_disk, random_chain, save,
    shaped_chain, whole,
};
use crate::support::seeds;

const FOLDER: &str = "SYNOD_TEST_CONVERTED_FOLDER";
/// If this is set, the store is not opened.
pub(super) const PREPARE_ONLY: &str = "SYNOD_TEST_PREPARE_ONLY";
const MEMORY_BYTES: u64 = 32 << 20;
/// The exit code after [`ConversionError::NoRoom`].
pub(crate) const NO_ROOM: i32 = 28;
pub(crate) const SIGKILL: i32 = 9;

/// The other process.
#[test]
fn converts_for_another_test() {
    let Ok(folder) = std::env::var(FOLDER) else { return };
    setrlimit(Resource::Data, Rlimit { current: Some(MEMORY_BYTES), maximum: Some(MEMORY_BYTES) }).unwrap();

    if std::env::var_os(PREPARE_ONLY).is_some() {
        return prepare_store(Directory::open(Path::new(&folder)).unwrap(), LEARNER, LIMITS, OPTIONS)
            .unwrap();
    }
    if std::env::var_os("INTERRUPT_BY").is_none() {
        // The first checkpoint adds the key index.
        let mut opened = on_disk(Path::new(&folder), OPTIONS).unwrap();
        return save(&mut opened.stores, &mut opened.machine);
    }
    match on_disk(Path::new(&folder), Options { spill_bytes: 3_000, ..OPTIONS }) {
        Ok(_) => {}
        Err(ConversionError::NoRoom(_)) => std::process::exit(NO_ROOM),
        Err(error) => panic!("{error}"),
    }
}

pub(super) fn converter(folder: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "conversion::interrupted::converts_for_another_test", "--nocapture"]);
    command.env(FOLDER, folder);
    command
}

/// Compiles `interrupt.c`.
pub(crate) fn build_library(library: &Path) {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/engine/conversion/interrupt.c");
    let made = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([library, source.as_path()])
        .arg("-ldl")
        .status();
    assert!(made.unwrap().success());
}

/// Interrupts a conversion at each operation in turn. `check` gets its directory, its output, and
/// the right state. Afterwards, the disk engine must open that state.
fn at_each_operation(by: &str, mut check: impl FnMut(&Path, &Output, &Bytes)) {
    for seed in seeds(1) {
        let root = folder(by);
        let [original, folder, library] = ["original", "learner", "interrupt.so"].map(|name| root.join(name));
        let state = whole(&random_chain(&original, seed, 3).0);
        fs::create_dir(original.join("past")).unwrap();
        fs::write(original.join("past/changes"), "history").unwrap();

        build_library(&library);

        for operation in 0_u32.. {
            eprintln!("seed {seed}, operation {operation}");
            copy_folder(&original, &folder);
            fs::write(folder.join("LOCK"), "").unwrap();
            let mut command = converter(&folder);
            command
                .env("LD_PRELOAD", &library)
                .env("INTERRUPT_BY", by)
                .env("INTERRUPT_AT", operation.to_string());
            let output = command.output().unwrap();
            if output.status.success() {
                assert!(operation > 20, "operations aren't counted");
                break;
            }

            check(&folder, &output, &state);
            let opened = on_disk(&folder, OPTIONS).unwrap();
            assert!(whole(&opened.machine) == state && opened.set_aside.is_none(), "I16: the state is lost");
            assert_eq!(names(&folder), ["owner", "past", "store-1"]);
            assert_eq!(fs::read(folder.join("past/changes")).unwrap(), b"history");
            fs::remove_dir_all(&folder).unwrap();
        }
        fs::remove_dir_all(root).unwrap();
    }
}

#[test]
fn i16_a_conversion_that_is_killed_at_each_operation_leaves_one_whole_state() {
    let mut kills_after_switch = 0;
    at_each_operation("kill", |folder, output, state| {
        assert_eq!(output.status.signal(), Some(SIGKILL), "{output:?}");
        let twin = folder.with_extension("twin");
        copy_folder(folder, &twin);

        // Offline tools go by the owner, and earlier releases by the names.
        let is_switched = folder.join("store-1").exists();
        assert_eq!(find_owner(folder).unwrap().is_some(), is_switched, "I16: tools read the wrong state");
        assert_eq!(contents(folder).unwrap() == Contents::Store, is_switched);

        let opened = in_memory(&twin, u64::MAX);
        if is_switched {
            kills_after_switch += 1;
            assert!(matches!(opened, Err(CheckpointError::OtherEngine)));
            assert_eq!(synod_engine::verify(&folder.join("store-1")).flaws, []);
        } else {
            assert!(whole(&opened.unwrap().unwrap()) == *state, "I16: the state is lost");
            assert!(!twin.join("converting").exists() && !twin.join("owner").exists());
        }
        fs::remove_dir_all(twin).unwrap();
    });
    assert!(kills_after_switch > 3);
}

#[test]
fn i16_a_disk_that_fills_up_at_each_operation_of_a_conversion_keeps_its_checkpoints() {
    at_each_operation("full", |folder, output, state| {
        assert_eq!(output.status.code(), Some(NO_ROOM), "{output:?}");
        assert!(!folder.join("converting").exists(), "its space isn't free again");
        assert!(whole(&in_memory(folder, u64::MAX).unwrap().unwrap()) == *state, "I16: the state is lost");
    });
}

#[test]
fn i14_states_of_each_shape_are_converted_in_less_memory_than_they_take() {
    for shape in [
        Shape { keys: 80, key_bytes: 8, value_bytes: 500_000 },
        Shape { keys: 250_000, key_bytes: 24, value_bytes: 8 },
        Shape { keys: 8_000, key_bytes: 4_096, value_bytes: 0 },
    ] {
        let folder = folder("shapes");
        let memory = shaped_chain(&folder, shape, 2);
        let output = converter(&folder).output().unwrap();
        assert!(output.status.success(), "I14: {shape:?}: {output:?}");

        assert_eq!(contents(&folder).unwrap(), Contents::Store);
        assert!(whole(&on_disk(&folder, OPTIONS).unwrap().machine) == whole(&memory), "{shape:?}");
        fs::remove_dir_all(folder).unwrap();
    }
}
