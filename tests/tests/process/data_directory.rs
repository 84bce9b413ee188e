//! A data directory is on a disk and readable for its owner alone. Its process stops if it
//! disappears.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::{Daemons, command, says};

/// Checks that only the owner can use the directory and everything in it.
fn is_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| is_private(&entry.unwrap().path()));
    }
}

#[tokio::test]
async fn data_is_for_its_process_alone_and_missed_when_it_goes() {
    let mut daemons = Daemons::prepare("data-directory", (3, 1, 2), "");
    let a1 = daemons.data_dir(AcceptorId(1));
    fs::create_dir(&a1).unwrap();
    fs::set_permissions(&a1, Permissions::from_mode(0o755)).unwrap();
    daemons.bring_up().await;
    let nodes: [NodeId; 2] = [AcceptorId(1).into(), LearnerId(2).into()];
    for node in nodes {
        is_private(&daemons.data_dir(node));
    }
    // After the formation, a1 recycles its first segment. If the directory went meanwhile, a1 would
    // end with the error of that file instead. An acceptor that keeps the segment has no such race.
    for _ in 0..300 {
        if !a1.join("segment-0000000000000001").exists() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    for node in nodes {
        fs::remove_dir_all(daemons.data_dir(node)).unwrap();
        let (code, log) = daemons.ended(node).await;
        assert_eq!(code, Some(1), "it may come back: {log}");
        assert!(log.contains("Check that the disk is mounted"), "{log}");
        assert!(log.contains("was removed, renamed or replaced") && log.contains("synod status"), "{log}");
    }
}

#[test]
fn a_directory_in_memory_is_refused_unless_it_was_asked_for() {
    let daemons = Daemons::prepare("refused-tmpfs", (1, 1, 1), "");
    if !Path::new("/dev/shm").is_dir() {
        return synod_tests::skip("no /dev/shm");
    }
    let memory = Path::new("/dev/shm").join(daemons.folder.file_name().unwrap());
    let link = daemons.folder.join("link");
    std::os::unix::fs::symlink("/dev/shm", &link).unwrap();
    let behind_link = link.join(memory.file_name().unwrap());

    // A process that does start exits with 0 at once, because its lifeline is closed.
    let run = |line: &str, directory: &Path, allowed: &str| {
        let (program, flags) = line.split_once(' ').unwrap();
        let mut command = command(program);
        command
            .args(flags.split(' '))
            .arg(directory)
            .args(["--id=1", "--lifeline", "--cluster"])
            .arg(&daemons.file);
        let command = command.env("SYNOD_DATA_DIR", &daemons.folder).env("SYNOD_ALLOW_TMPFS", allowed);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    };

    let check = "synod-server --check-config --data-dir";
    for (line, directory) in [
        ("synod-acceptor --data-dir", &memory),
        ("synod-learner --data-dir", &behind_link),
        ("synod-server --data-dir", &memory),
        ("synod-server --learner-dir", &memory),
        (check, &memory),
        ("synod-acceptor --check-config --data-dir", &memory),
    ] {
        let (code, log) = run(line, directory, "0");
        assert_eq!(code, Some(2), "{line}: {log}");
        says(&log, &["in memory (tmpfs)", "SYNOD_ALLOW_TMPFS=1"]);
        assert!(!memory.exists(), "{line} has left files");
    }

    for (directory, allowed) in [(&*memory, "1"), (Path::new("/dev/shm"), ""), (&daemons.folder, "")] {
        let (code, log) = run(check, directory, allowed);
        assert!(code == Some(0) && !log.contains("SYNOD_ALLOW_TMPFS"), "{directory:?}: {log}");
    }

    let unused = daemons.folder.join("unused");
    let (code, log) = run("synod-learner --check-config --data-dir", &unused, "");
    assert!(code == Some(0) && log.contains("the configuration is valid") && !unused.exists(), "{log}");
}

#[test]
fn an_invalid_scrub_variable_fails_the_check_of_the_configuration() {
    let daemons = Daemons::prepare("scrub-variables", (1, 1, 1), "");
    let file = daemons.file.to_str().unwrap();
    for flags in [&["--cluster", file][..], &["--like-etcd"]] {
        for (value, is_valid) in [("1h", false), ("3600", true), ("", true)] {
            let mut server = command("synod-server");
            server.args(flags).args(["--check-config", "--data-dir"]).arg(daemons.folder.join("data"));
            let output = server.env("SYNOD_SCRUB_INTERVAL_S", value).output().unwrap();
            let log = String::from_utf8(output.stderr).unwrap();
            assert_eq!(output.status.success(), is_valid, "{flags:?}: {log}");
            assert_eq!(log.contains("SYNOD_SCRUB_INTERVAL_S"), !is_valid, "{flags:?}: {log}");
        }
    }
}
