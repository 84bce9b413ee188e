//! The client library's example programs stay correct while they and the members are killed. They
//! connect by addresses, as the `synod` command does in the last test.

use std::collections::BTreeMap;
use std::fs::{File, read_to_string};
use std::path::PathBuf;
use std::process::{Child, Command};

use futures::{StreamExt, TryStreamExt};
use synod_client::{Client, Codec, Namespace};
use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::{DEADLINE, Daemons, bin_dir, command, isolate};

/// A running example. Dropping it kills it.
struct Example(Child, PathBuf);

impl Example {
    fn start(daemons: &Daemons, name: &str, arguments: &[&str]) -> Example {
        let output = daemons.folder.join(format!("{name}-{}.out", rand::random::<u32>()));
        let mut example = isolate(Command::new(bin_dir().join("examples").join(name)));
        let learners = Vec::from_iter(daemons.cluster.learners.values().cloned());
        example.args(arguments).env("SYNOD_ENDPOINTS", learners.join(","));
        Example(example.stdout(File::create(&output).unwrap()).spawn().unwrap(), output)
    }

    /// Waits until the last line that it has printed contains `words`.
    async fn says(&self, daemons: &Daemons, words: &str) {
        let said =
            async |_: &Daemons| read_to_string(&self.1).ok()?.lines().last()?.contains(words).then_some(());
        daemons.wait_for(&format!("{} ends with {words:?}", self.1.display()), said).await;
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ended = (self.0.kill(), self.0.wait());
    }
}

async fn start(name: &str) -> (Daemons, Client) {
    let daemons = Daemons::formed(name, (3, 2, 2)).await;
    let client = daemons.client();
    (daemons, client)
}

/// Kills an acceptor, the leader and a learner, and starts them again.
async fn kill_members(daemons: &mut Daemons, id: u16) {
    let victims: [NodeId; 3] =
        [AcceptorId(id).into(), daemons.wait_for_leader().await.0.into(), LearnerId(id).into()];
    victims.into_iter().for_each(|victim| daemons.kill(victim));
    daemons.start_all();
    daemons.wait_until_serving().await;
}

async fn all<C: Codec<Value: Send>>(keys: &Namespace<C>) -> BTreeMap<String, C::Value> {
    keys.list().map_ok(|entry| (entry.key_str().into_owned(), entry.value)).try_collect().await.unwrap()
}

async fn wait_for_keys(daemons: &Daemons, keys: &Namespace, count: usize) {
    let enough = async |_: &Daemons| (all(keys).await.len() >= count).then_some(());
    daemons.wait_for(&format!("{count} keys in {keys:?}"), enough).await;
}

#[tokio::test]
async fn discovery_lists_the_instances_that_run() {
    let (mut daemons, _) = start("example-discovery").await;
    let [a, b] = [["a", "127.0.0.1:1"], ["b", "127.0.0.1:2"]]
        .map(|words| Example::start(&daemons, "discovery", &words));
    a.says(&daemons, "[a=127.0.0.1:1 b=127.0.0.1:2]").await;
    kill_members(&mut daemons, 1).await;
    drop(b);
    kill_members(&mut daemons, 2).await;
    a.says(&daemons, "[a=127.0.0.1:1]").await;
}

#[tokio::test]
async fn no_deposed_leader_of_the_election_counts_a_tick() {
    let (mut daemons, client) = start("example-election").await;
    let mut ticks =
        client.watch(synod_client::KeyRange::one("ticks/count")).after(Default::default()).into_stream();
    let (mut last, mut running) = ((0, 0), Example::start(&daemons, "election", &["first"]));
    for id in [1, 2] {
        let name = format!("successor-{id}");
        running.says(&daemons, "leads with").await;
        let successor = Example::start(&daemons, "election", &[&name]);
        kill_members(&mut daemons, id).await;
        running = successor;
        let leads =
            async |_: &Daemons| client.leader("ticker").await.ok()?.filter(|leader| leader.value == name);
        let token = daemons.wait_for("the successor leads", leads).await.token.0;
        while last.1 < token {
            let tick = tokio::time::timeout(DEADLINE, ticks.next()).await.unwrap().unwrap().unwrap();
            let tick: (u64, u64) = serde_json::from_slice(&tick.after.unwrap().value).unwrap();
            assert!(tick.0 == last.0 + 1 && tick.1 >= last.1, "{tick:?} follows {last:?}");
            last = tick;
        }
    }
}

#[tokio::test]
async fn the_bank_makes_each_transfer_once() {
    let (mut daemons, client) = start("example-bank").await;
    let receipts = client.namespace("receipts/");
    let teller = |daemons: &Daemons, name, count: &str| Example::start(daemons, "bank", &[name, count]);
    for id in [1, 2] {
        // These tellers are killed at work. Their successors repeat their transfers.
        let _tellers = ["x", "y"].map(|name| teller(&daemons, name, "1000000"));
        wait_for_keys(&daemons, &receipts, all(&receipts).await.len() + 10).await;
        kill_members(&mut daemons, id).await;
        wait_for_keys(&daemons, &receipts, all(&receipts).await.len() + 10).await;
    }
    let (accounts, receipts) =
        (client.namespace("accounts/").json::<i64>(), receipts.json::<(String, String, i64)>());
    let books = client.transact(async |tx| tokio::try_join!(tx.list(&accounts), tx.list(&receipts)));
    let (accounts, receipts) = books.await.unwrap();
    let mut balances =
        BTreeMap::from_iter(accounts.iter().map(|entry| (entry.key_str().into_owned(), entry.value)));
    for (from, to, amount) in receipts.into_iter().map(|entry| entry.value) {
        *balances.get_mut(&from).unwrap() += amount;
        *balances.get_mut(&to).unwrap() -= amount;
    }
    assert_eq!(Vec::from_iter(balances.into_values()), [1_000; 3], "the receipts don't explain {accounts:?}");
}

#[tokio::test]
async fn the_queue_completes_each_job_once() {
    let (mut daemons, client) = start("example-queue").await;
    let (jobs, results) = (client.namespace("jobs/").json::<u64>(), client.namespace("results/"));
    let _survivor = Example::start(&daemons, "queue", &[]);
    for id in [1, 2] {
        let _victim = Example::start(&daemons, "queue", &[]);
        let numbers = (0..20).map(|number| number * 2 + u64::from(id) - 1);
        futures::future::try_join_all(numbers.map(|number| jobs.put(number.to_string(), number)))
            .await
            .unwrap();
        wait_for_keys(&daemons, &results, usize::from(id) * 20 - 18).await;
        kill_members(&mut daemons, id).await;
    }
    wait_for_keys(&daemons, &results, 40).await;
    let mut completed = client.list(synod_client::KeyRange::prefix("results/"));
    while let Some(found) = completed.next().await.unwrap() {
        assert_eq!(found.record.stamp.version, 1, "{found:?}");
    }
    let squares = BTreeMap::from_iter((0..40_u64).map(|number| (number.to_string(), number * number)));
    assert_eq!((all(&results.json()).await, all(&jobs).await.len()), (squares, 0));
}

#[tokio::test]
async fn the_configuration_follows_through_an_outage() {
    let (mut daemons, client) = start("example-configuration").await;
    let (example, config) = (Example::start(&daemons, "configuration", &[]), client.namespace("config/"));
    example.says(&daemons, "0 uploads").await;
    config.put("limits", "nonsense").await.unwrap();
    example.says(&daemons, "keeps the last limits").await;
    daemons.kill_all();
    example.says(&daemons, "may be stale").await;
    daemons.start_all();
    config.put("limits", r#"{"uploads": 4, "motd": "hello"}"#).await.unwrap();
    example.says(&daemons, "4 uploads").await;
}

#[tokio::test]
async fn an_address_and_a_certificate_are_enough_for_a_cluster_with_its_own_limits() {
    let mut daemons = Daemons::prepare("endpoints", (1, 1, 1), "[limits]\nkey_bytes = 9");
    daemons.encrypt();
    daemons.bring_up().await;
    let (keys, file) = (daemons.folder.join("keys"), daemons.file.to_str().unwrap());
    let synod = |address: &str, arguments: &[&str]| {
        let mut synod = command("synod");
        synod
            .env("SYNOD_ENDPOINTS", address)
            .env("SYNOD_CLUSTER", "nowhere.toml")
            .env("SYNOD_DEADLINE_MS", "30s");
        let output = synod.args(arguments).output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let tls = keys.to_str().unwrap();
    for (_, address) in daemons.cluster.nodes() {
        assert_eq!(synod(address, &["put", "k", address, "--tls", tls]).0, 0);
        assert_eq!(synod("wrong", &["get", "k", "--tls", tls, "--endpoints", address]), (0, address.into()));
    }
    let learner = &daemons.cluster.learners[&LearnerId(1)];
    for (arguments, code, words) in [
        (&["put", "a-longer-key", "v", "--tls", tls][..], 1, "limit of 9 bytes"),
        (&["get", "k"], 2, "SYNOD_TLS"),
        (&["get", "k", "--endpoints", learner, "--cluster", file], 2, "leave one of them out"),
        (&["admin", "form", "--endpoints", learner], 2, "needs the cluster file"),
        (&["get", "k", "--cluster", "other.toml"], 2, "other.toml"),
    ] {
        let ended = synod(learner, arguments);
        assert!(ended.0 == code && ended.1.contains(words), "{arguments:?}: {ended:?}");
    }
    let mut without_file = command("synod");
    without_file.env("SYNOD_ENDPOINTS", learner).env_remove("SYNOD_CLUSTER");
    let stderr = without_file.args(["admin", "members", "--toml"]).output().unwrap().stderr;
    assert!(String::from_utf8(stderr).unwrap().contains("needs the cluster file"));
}
