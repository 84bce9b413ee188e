//! The supervisor goes by what exists: the present members, files and programs.

use std::fs;
use std::net::TcpListener;
use std::process::Command;

use synod_protocol::AcceptorId;
use synod_protocol::message::Status;
use synod_tests::{Daemons, binary, command, isolate, says};

use super::Supervisor;

#[tokio::test]
async fn a_replaced_acceptor_stays_down_and_chaos_counts_its_successor() {
    let mut daemons = Daemons::prepare("supervisor-members", (3, 1, 1), "");
    let supervisor =
        Supervisor::ready(&daemons, &["chaos", "--interval-ms", "500", "--downtime-ms", "50"]).await;
    // This also keeps chaos out of the change.
    supervisor.control("pause a3", 0, "").await;
    let replacement = format!("a3=a4@{}", daemons.start_new(AcceptorId(4)).address);
    let change = async |daemons: &Daemons| {
        let mut synod = command("synod");
        synod.arg("--cluster").arg(&daemons.file).args(["admin", "change", "--replace", &replacement]);
        synod.status().unwrap().success().then_some(())
    };
    daemons.wait_for("the change", change).await;
    super::send(supervisor.row("a3").await[1].parse().unwrap(), rustix::process::Signal::CONT);
    daemons.wait_for("a3's exit", async |_| supervisor.has_event("stays_down", Some("a3"))).await;

    let kills = || supervisor.printed().matches("is killed, for").count();
    let before = kills();
    daemons.wait_for("kills", async |_| (kills() > before + 1).then_some(())).await;
    assert_eq!(supervisor.row("a3").await[1..3], ["-", "no member"]);
    supervisor.control("kill a4", 1, "wasn't started by this supervisor").await;
}

#[tokio::test]
async fn deleted_files_are_replaced_and_a_lost_data_directory_stops_the_cluster() {
    let daemons = Daemons::prepare("supervisor-deleted", (1, 1, 1), "");
    let mut supervisor = Supervisor::ready(&daemons, &["up"]).await;
    let data = supervisor.data_dir.clone();
    for file in [daemons.file.clone(), data.join("supervisor.sock"), data.join("timeline.jsonl")] {
        fs::remove_file(&file).unwrap();
        supervisor.prints(&daemons, &format!("{} was deleted", file.display())).await;
    }
    assert!(supervisor.has_event("formed", None).is_some());

    fs::remove_dir_all(data.join("logs")).unwrap();
    fs::write(data.join("logs"), "").unwrap();
    supervisor.control("restart a1", 1, "cannot open the log").await;
    fs::remove_file(data.join("logs")).unwrap();
    supervisor.control("start a1", 0, "").await;
    daemons.client().put("k", "v").await.unwrap();

    fs::rename(&data, data.with_extension("moved")).unwrap();
    assert_eq!(supervisor.exit_code(&daemons).await, Some(1));
    says(&supervisor.printed(), &["was removed or replaced"]);
    assert!(!data.exists());
}

#[tokio::test]
async fn it_is_not_ready_without_the_keys() {
    let mut daemons = Daemons::prepare("supervisor-no-keys", (1, 1, 1), "");
    let ports = synod_tests::Block::claim();
    let text = fs::read_to_string(&daemons.file).unwrap();
    daemons.rewrite(&format!("gateways = [{:?}]\n{text}", ports.addresses().next().unwrap()));
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    daemons.client().put("k", "v").await.unwrap();
    supervisor.stop(&daemons).await;

    // After the second start, the acceptor drops what the learner has saved.
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    let has_dropped = async |daemons: &Daemons| {
        daemons.client().put("k", "v").await.unwrap();
        matches!(daemons.status(AcceptorId(1)).await?, Status::Acceptor(status) if status.floor.0 > 1)
            .then_some(())
    };
    daemons.wait_for("a truncated log", has_dropped).await;
    supervisor.stop(&daemons).await;

    fs::remove_dir_all(daemons.folder.join("data/l1")).unwrap();
    let supervisor = Supervisor::start(&daemons, &["up"]);
    supervisor.prints(&daemons, "every learner is missing keys").await;
    assert!(!supervisor.printed().contains("\nready"));
}

#[test]
fn only_a_gateway_that_is_built_needs_its_port_and_a_failed_start_names_its_cause() {
    let mut daemons = Daemons::prepare("supervisor-unbuilt", (3, 1, 1), "");
    let etcd = TcpListener::bind("127.0.0.1:0").unwrap();
    let text = fs::read_to_string(&daemons.file).unwrap();
    daemons.rewrite(&format!("gateways = [\"{}\"]\n{text}", etcd.local_addr().unwrap()));
    let build = |program| fs::hard_link(binary(program), daemons.folder.join(program)).unwrap();
    ["synod-acceptor", "synod-proposer", "synod-learner", "synod-supervisor"].into_iter().for_each(build);
    let errors = |thrifty_ms| {
        let mut chaos = isolate(Command::new(daemons.folder.join("synod-supervisor")));
        chaos.args(["chaos", "--for", "0", "--data-dir", "data", "--cluster"]).arg(&daemons.file);
        let output = chaos.env("SYNOD_THRIFTY_MS", thrifty_ms).current_dir(&daemons.folder).output().unwrap();
        String::from_utf8(output.stderr).unwrap()
    };

    says(&errors("soon"), &["doesn't start", "soon"]);
    assert_eq!(errors("10"), "");
    build("synod-gateway");
    says(&errors("10"), &["(the gateway)", "nothing was started"]);
}

#[tokio::test]
async fn a_member_with_unusable_data_returns_by_itself_once_that_is_mended() {
    let daemons = Daemons::prepare("supervisor-mended", (2, 1, 1), "");
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    let rename = |from, to| fs::rename(supervisor.data_dir.join(from), supervisor.data_dir.join(to)).unwrap();
    supervisor.control("kill a1 a2", 0, "").await;
    rename("a1", "own");
    std::os::unix::fs::symlink("a2", supervisor.data_dir.join("a1")).unwrap();
    supervisor.control("start a1", 1, "doesn't start").await;

    std::os::unix::fs::symlink("own", supervisor.data_dir.join("link")).unwrap();
    rename("link", "a1");
    daemons.wait_for("a1", async |daemons| daemons.status(AcceptorId(1)).await).await;
}
