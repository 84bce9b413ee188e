//! A crash after each file operation of a start. The directory is copied at each, and a start from
//! every copy must end as the undisturbed one does.

#[path = "../../../../tests/src/restored.rs"]
mod restored;

use std::cell::RefCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_client::{Client, Options};
use synod_gateway::member_list::{Change, Registry, change};
use synod_link::host::{self, Host};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::*;
use crate::like_etcd::client_ports::OPENED;
use crate::like_etcd::files;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released");

thread_local! {
    /// The directory that is copied, and its copies.
    static IMAGES: RefCell<Vec<PathBuf>> = const { RefCell::new(Vec::new()) };
}

fn copy(from: &Path, to: &Path) {
    let _may_be_absent = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// Unoptimized, a whole server needs a larger stack than a test has.
fn in_virtual_time(test: impl AsyncFnOnce() + Send + 'static) {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            host::virtualize(1);
            test().await;
        });
    };
    std::thread::Builder::new()
        .stack_size(16 << 20)
        .spawn(run)
        .unwrap()
        .join()
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}

fn take_image() {
    IMAGES.with_borrow_mut(|images| {
        if let Some(directory) = images.first().filter(|it| it.exists()) {
            let image = directory.with_extension(images.len().to_string());
            copy(directory, &image);
            images.push(image);
        }
    });
}

struct Beside {
    cluster: ScopedCluster,
    registry: Arc<Registry>,
}

struct Machine {
    host: Host,
    directory: PathBuf,
}

impl Machine {
    fn new(name: &str) -> Machine {
        let folder =
            std::env::current_exe().unwrap().with_file_name(format!("member-{name}-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        Machine { host: Host::add(), directory: folder.join("like-etcd") }
    }

    fn url(&self) -> String {
        format!("http://{}:2380", self.host.address())
    }

    async fn crash(&self) {
        self.host.crash();
        sleep(Duration::from_millis(10)).await;
    }

    async fn start(&self, flags: &str) -> Beside {
        let line = format!("--name m --listen-peer-urls {} {flags} --data-dir", self.url());
        let arguments =
            Vec::from_iter(line.split_whitespace().chain(self.directory.to_str()).map(String::from));
        let config =
            MemberConfig::read(&arguments, &[("SYNOD_SEGMENT_BYTES".into(), "65536".into())].into()).unwrap();
        let (sender, mut opened) = mpsc::unbounded_channel();
        OPENED.set(Box::new(move |cluster, registry| {
            sender.send(Beside { cluster: cluster.clone(), registry: Arc::clone(registry) }).unwrap();
        }));
        let member = self.host.spawn(run_like_etcd(config, Box::pin(std::future::pending())));
        tokio::select! {
            biased;
            beside = timeout(Duration::from_secs(60), opened.recv()) => beside.expect("it never serves").unwrap(),
            ended = member => panic!("it doesn't start: {ended:?}"),
        }
    }

    /// Starts from every image. Each must lead to so many members, and have `key` if there is one.
    async fn survives_each_crash(&self, flags: &str, members: usize, key: Option<&'static str>) {
        files::AFTER_EACH.set(take_image);
        IMAGES.set(vec![self.directory.clone()]);
        self.start(flags).await;
        let images = IMAGES.take();
        assert!(images.len() > 4, "{images:?}");
        for image in &images[1..] {
            self.crash().await;
            copy(image, &self.directory);
            let Beside { cluster, registry } = self.start(flags).await;
            assert_eq!(registry.list().members.len(), members, "{image:?}");
            let client = Client::connect(cluster.to_cluster(), Options::default());
            let found = client.get(key.unwrap_or("none")).await.unwrap();
            assert_eq!(found.value.is_some(), key.is_some(), "a crash has lost the keys: {image:?}");
            client.close().await.unwrap();
        }
        self.crash().await;
    }

    fn restore(&self) {
        restored::restore(
            &Path::new(RELEASED).join("b6911c5c/backup"),
            &self.directory,
            &[("m".into(), self.url())],
            0,
        );
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            fs::remove_dir_all(self.directory.parent().unwrap()).unwrap();
        }
    }
}

#[test]
fn a_formation_and_a_restore_over_it_survive_a_crash_after_each_file_operation() {
    in_virtual_time(async || {
        let machine = Machine::new("restored");
        machine.survives_each_crash("", 1, None).await;
        machine.restore();
        machine.survives_each_crash("", 1, Some("key/1")).await;
    });
}

#[test]
fn a_restore_over_the_first_layout_survives_a_crash_after_each_file_operation() {
    in_virtual_time(async || {
        let machine = Machine::new("legacy");
        let mut tar = Command::new("tar");
        tar.arg("xJf").arg(format!("{RELEASED}/84b3bae0/like-etcd.tar.xz"));
        assert!(tar.current_dir(machine.directory.parent().unwrap()).status().unwrap().success());
        machine.restore();
        machine.survives_each_crash("", 1, Some("key/1")).await;
    });
}

#[test]
fn a_join_and_a_forced_start_survive_a_crash_after_each_file_operation() {
    in_virtual_time(async || {
        let [first, second] = ["forced", "joined"].map(Machine::new);
        let Beside { cluster, registry } = first.start("").await;
        let client = Client::connect(cluster.to_cluster(), Options::default());
        client.put("a", "kept").await.unwrap();
        client.close().await.unwrap();
        // A learner has no votes that a copy could lack.
        change(&registry, &Change::Add { id: 2, peer_urls: vec![second.url()], is_learner: true })
            .await
            .unwrap();
        let flags = format!(
            "--name n --initial-cluster m={},n={} --initial-cluster-state existing",
            first.url(),
            second.url()
        );
        second.survives_each_crash(&flags, 2, Some("a")).await;
        first.crash().await;
        first.survives_each_crash("--force-new-cluster", 1, Some("a")).await;
    });
}
