//! A host is lost, in a cluster of servers without TLS. `three_hosts.rs` runs the runbook with TLS.

use std::path::{Path, PathBuf};

use synod_tests::{Block, command, new_folder};

use super::{Process, run};

/// Writes the cluster file for servers at these addresses.
fn write_file(folder: &Path, addresses: &[&String]) {
    let rows =
        addresses.iter().zip(1..).map(|(address, id)| format!("{{ id = {id}, address = '{address}' }}"));
    let table = Vec::from_iter(rows).join(", ");
    let roles = ["acceptors", "proposers", "learners"].map(|role| format!("{role} = [{table}]\n"));
    std::fs::write(folder.join("cluster.toml"), format!("name = 'lost'\n{}", roles.concat())).unwrap();
}

fn spawn(program: &str, folder: &Path, arguments: &str, log: PathBuf) -> Process {
    let mut program = command(program);
    program.args(["--cluster", "cluster.toml"]).args(arguments.split_whitespace());
    Process::start(program.current_dir(folder), log)
}

fn server(folder: &Path, id: u16, data: &str) -> Process {
    let log = folder.join(format!("{data}{id}.log"));
    let server = spawn("synod-server", folder, &format!("--id {id} --data-dir {data}{id}"), log);
    server.wait_for("listening");
    server
}

/// Runs the command, which must end so and print these words.
#[track_caller]
fn expect(folder: &Path, arguments: &str, outcome: Result<&str, &str>) {
    let (is_ok, text) =
        run(command("synod"), folder, &format!("--cluster cluster.toml --deadline-ms 30s {arguments}"));
    let (Ok(words) | Err(words)) = outcome;
    assert!(is_ok == outcome.is_ok() && text.contains(words), "{arguments}: {text}");
}

#[test]
fn one_command_replaces_a_host_at_its_address_or_another() {
    let folder = &new_folder("lost-host");
    let ports = Block::claim();
    let at = Vec::from_iter(ports.addresses());
    let replace = |old: usize, new: usize| format!("admin change --replace-host {}={}", at[old], at[new]);
    write_file(folder, &[&at[0], &at[1], &at[2]]);
    let [first, second, third] = [1, 2, 3].map(|id| server(folder, id, "old"));
    expect(folder, "admin form", Ok("formed"));
    expect(folder, "put a kept", Ok(""));

    expect(folder, &replace(2, 3), Err("a3 is still running"));
    expect(folder, &replace(2, 1), Err("has the member a2"));
    expect(folder, &replace(4, 3), Err("no member is at"));

    drop(third);
    expect(folder, &replace(4, 1), Err("nothing was changed"));
    write_file(folder, &[&at[0], &at[1], &at[3]]);
    let third = server(folder, 3, "new");
    expect(folder, &replace(2, 3), Ok("done: membership version 2"));
    expect(folder, &replace(2, 3), Ok("nothing to do"));

    // The lost host returns with the file that it had.
    write_file(folder, &[&at[0], &at[1], &at[2]]);
    let returned = spawn("synod-server", folder, "--id 3 --data-dir old3", folder.join("returned.log"));
    returned.wait_for(&format!("was replaced by the server at {}", at[3]));
    drop(returned);
    write_file(folder, &[&at[0], &at[1], &at[3]]);

    drop(second);
    let second = server(folder, 2, "new");
    expect(folder, &format!("admin change --replace-host {}", at[1]), Ok("done: membership version 3"));

    drop(first);
    expect(folder, "get a", Ok("kept"));
    drop((second, third));
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_restore_names_a_dead_host_and_its_advice_works() {
    let folder = &new_folder("restore-without-host");
    let ports = Block::claim();
    let at = Vec::from_iter(ports.addresses());
    write_file(folder, &[&at[0]]);
    let old = server(folder, 1, "old");
    for step in ["admin form", "put a kept", "backup saved"] {
        expect(folder, step, Ok(""));
    }
    drop(old);

    write_file(folder, &[&at[0], &at[1], &at[2]]);
    let silent = std::net::TcpListener::bind(&at[2]).unwrap();
    let servers = [1, 2].map(|id| server(folder, id, "new"));
    let restore = spawn("synod", folder, "restore saved", folder.join("restore.log"));
    let recovery = spawn("synod", folder, "admin recover saved", folder.join("recovery.log"));
    recovery.wait_for("would wait for them");
    restore.wait_for(&format!("a3, p3, l3 at {}", at[2]));
    restore.wait_for("out of the cluster file");

    // With `--into`, the warning is about the other file.
    std::fs::copy(folder.join("cluster.toml"), folder.join("three.toml")).unwrap();
    write_file(folder, &[&at[0], &at[1]]);
    spawn("synod", folder, "admin recover saved --into three.toml", folder.join("into.log"))
        .wait_for("would wait for them");
    drop((restore, recovery, servers, silent));

    let servers = [1, 2].map(|id| server(folder, id, "new"));
    expect(folder, "restore saved", Ok("the cluster accepts writes"));
    expect(folder, "get a", Ok("kept"));
    drop(servers);
    std::fs::remove_dir_all(folder).unwrap();
}
