//! Daemons that are alive but get no CPU time.

use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, symlink};

use rustix::process::Signal;
use synod_protocol::AcceptorId;
use synod_tests::{Daemons, binary};

use super::{Supervisor, send};

#[tokio::test]
async fn the_formation_waits_for_an_acceptor_that_listens_but_does_not_answer() {
    // The formation waits for a2 to listen, which gives the test time to stop a1.
    let daemons = Daemons::prepare("supervisor-starved", (2, 1, 1), "");
    let folder = &daemons.folder;
    let wrapper = format!(
        "#!/bin/sh\ncase \"$*\" in *'--id 2'*) until [ -e \"$0.go\" ]; do kill -0 $PPID || exit; sleep 0.1; done; esac\nexec {:?} \"$@\"",
        binary("synod-acceptor")
    );
    std::fs::write(folder.join("synod-acceptor"), wrapper).unwrap();
    std::fs::set_permissions(folder.join("synod-acceptor"), PermissionsExt::from_mode(0o755)).unwrap();
    for program in ["synod-proposer", "synod-learner"] {
        symlink(binary(program), folder.join(program)).unwrap();
    }

    let supervisor = Supervisor::start(&daemons, &["up", "--bin-dir", folder.to_str().unwrap()]);
    supervisor.prints(&daemons, "4 processes").await;
    daemons.wait_for("a1", async |daemons| daemons.status(AcceptorId(1)).await).await;
    send(supervisor.pids()["a1"], Signal::STOP);
    std::fs::write(folder.join("synod-acceptor.go"), "").unwrap();

    supervisor.control("ps", 0, "no quorum").await;
    supervisor.prints(&daemons, "still waiting for").await;
    send(supervisor.pids()["a1"], Signal::CONT);
    supervisor.prints(&daemons, "ready: ").await;
}

#[tokio::test]
async fn a_relay_keeps_no_descriptors_for_callers_that_have_given_up() {
    let daemons = Daemons::prepare("supervisor-descriptors", (1, 1, 1), "");
    let supervisor = Supervisor::ready(&daemons, &["up", "--relays"]).await;
    let descriptors = || std::fs::read_dir(format!("/proc/{}/fd", supervisor.child.id())).unwrap().count();
    supervisor.control("pause a1", 0, "").await;

    let before = descriptors();
    for _ in 0..100 {
        TcpStream::connect(&daemons.cluster.acceptors[&AcceptorId(1)]).unwrap().write_all(b"GET ").unwrap();
    }
    // By the time of this reply, the relay has accepted them.
    supervisor.control("ps", 0, "").await;
    daemons.wait_for("closed connections", async |_| (descriptors() < before + 60).then_some(())).await;

    supervisor.control("resume all", 0, "a1 is resumed").await;
    daemons.client().put("k", "v").await.unwrap();
}
