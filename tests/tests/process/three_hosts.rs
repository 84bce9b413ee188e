//! The manual's page on three hosts works as typed, with a release archive and the commands of its
//! systemd units. Each host is a network namespace with its own `/etc`, `/usr/local` and
//! `/var/lib`. The stand-in for systemd doesn't apply the units' `User` and sandbox. The commands
//! of the compose file run on the same hosts.

use std::process::Command;
use std::sync::{Mutex, PoisonError};

use serde_json::Value;

use crate::readmes::{THREE_HOSTS, blocks, run};
use crate::release::unpacked;

/// What must hold after the page's last command.
const CHECKS: &str = r#"
[ "$(synod get greeting)" = 'hello from two hosts' ]
[ "$(synod --tls keys/app get app/colour)" = green ]
synod --tls keys/app get greeting 2>&1 | grep 'permission denied for this user'
for n in 1 2 3; do
    ssh root@s$n.example "test -d /var/lib/synod/a$n && test ! -e /etc/synod/keys/ca.key"
    curl -sS --fail --retry 20 --retry-delay 1 --retry-all-errors --noproxy '*' \
        --cacert keys/app/ca.pem --cert keys/app/client.pem https://s$n.example:2379/v3/kv/range \
        -d "{\"key\": \"$(printf app/colour | base64)\"}" | grep "$(printf green | base64)"
done
until synod status | grep '1 more acceptor may fail'; do sleep 0.2; done
"#;

const RUNBOOKS: &str = include_str!("../../../deploy/docs/runbooks.md");

/// The third host hangs, so its connections stay open.
const LOSS: &str = "\nkill -STOP $(cat ../s3.example/*.pid)\n";

/// What must hold after the runbook for a lost host. The first two hosts keep their old files.
const AFTER_REPLACEMENT: &str = r#"
members() {
    curl -sS --fail --retry 20 --retry-delay 1 --retry-all-errors --cacert keys/ca.pem --cert keys/client.pem \
        https://s$1.example:2379/v3/cluster/member/list -d '{}' | grep -o 'https://s.' | cut -c9- | xargs
}
synod status | grep '1 more acceptor may fail'
for n in 1 2 4; do
    until [ "$(members $n)" = 's1 s2 s4' ]; do sleep 0.2; done
done
synod --cluster ../s1.example/etc/synod/cluster.toml admin members --toml | grep 'gateways.*s2.example:2379", "s4'
n=1
ssh root@s$n.example systemctl stop synod-server
synod put greeting 'hello from the new host'
ssh root@s$n.example systemctl start synod-server
until [ "$(members 1)" = 's1 s2 s4' ]; do sleep 0.2; done
"#;

/// The page's commands and then those for a lost host, each with their checks.
fn commands() -> String {
    let (_, runbook) = RUNBOOKS.split_once("\n## A host is lost").unwrap();
    let runbook = runbook.split("```").nth(1).unwrap().strip_prefix("sh").unwrap();
    blocks(THREE_HOSTS).0.join("\n") + CHECKS + LOSS + runbook + AFTER_REPLACEMENT
}

#[test]
fn the_page_leads_from_an_archive_to_a_cluster_that_survives_a_host() {
    on_three_hosts("three-servers", &commands());
}

#[test]
fn its_table_leads_to_separate_daemons() {
    let (_, section) = THREE_HOSTS.split_once("\n## With separate daemons").unwrap();

    // The page links to the runbooks for the directories, which are given there for host 2.
    let directories = RUNBOOKS.lines().find(|line| line.starts_with("| Acceptor's directory")).unwrap();
    let directories = directories.replace('2', "$n");

    let mut commands = commands();
    for row in section
        .lines()
        .chain([directories.as_str()])
        .filter(|line| line.starts_with('|') && line.contains('`'))
    {
        let cells = Vec::from_iter(row.split('`'));
        commands = commands.replace(cells[1], cells[3]);
    }
    assert!(!commands.contains("synod-server"), "{commands}");
    on_three_hosts("three-hosts", &commands);
}

#[test]
fn the_services_of_the_compose_file_form_a_cluster() {
    let folder = unpacked().join("share/synod/compose");
    let file: Value =
        serde_saphyr::from_str(&std::fs::read_to_string(folder.join("compose.yaml")).unwrap()).unwrap();
    let words = |list: &Value| Vec::from_iter(list.as_array().unwrap().iter().map(Value::to_string));
    let (mut starts, mut checks) = (String::new(), String::new());
    for (name, service) in file["services"].as_object().unwrap() {
        assert_eq!(service["image"], concat!("synod:", env!("CARGO_PKG_VERSION")));
        let variables = service["environment"].as_object().unwrap().iter();
        let mut variables =
            Vec::from_iter(variables.map(|(name, value)| format!("{name}={value}"))).join(" ");
        for volume in service["volumes"].as_array().unwrap() {
            let parts = Vec::from_iter(volume.as_str().unwrap().split(':'));
            assert!(variables.contains(parts[1]), "nothing uses {volume}");
            variables = variables.replace(parts[1], parts[0]);
        }
        let inside = format!("nsenter --net=/run/netns/{name}.example env {variables}");
        starts += &format!("{inside} {} &\n", words(&service["command"]).join(" "));
        let health = words(&service["healthcheck"]["test"])[1..].join(" ");
        let (_, port) = service["ports"][0].as_str().unwrap().rsplit_once(':').unwrap();
        checks += &format!(
            "until {inside} {health}; do sleep 0.2; done
            {inside} synod put greeting hello
            curl -sSf --retry 20 --retry-delay 1 --retry-all-errors http://{name}:{port}/health\n"
        );
    }
    let setup = format!("PATH='{}/bin':$PATH; cp '{}'/* .", unpacked().display(), folder.display());
    on_three_hosts("compose", &format!("{setup}\n{starts}{checks}"));
}

/// Runs `commands` on the administrator's machine.
fn on_three_hosts(name: &str, commands: &str) {
    let unshare = "unshare --user --map-root-user --mount --net --pid --fork --kill-child --mount-proc";
    if !Command::new("sh").args(["-c", &format!("{unshare} true")]).status().unwrap().success() {
        synod_tests::skip("this system lets no user make network namespaces");
        return;
    }

    // Two such sites at once overload a slow machine, so that TLS handshakes time out.
    static SITE: Mutex<()> = Mutex::new(());
    let _turn = SITE.lock().unwrap_or_else(PoisonError::into_inner);

    let (hosts, archives) = (include_str!("three_hosts/hosts.sh"), unpacked().display());
    let script = format!(
        "mkdir admin; cp -l '{archives}'/synod-*-linux.tar.gz admin
cat >inside.sh <<'END_OF_PAGE'\n{hosts}\n{commands}\nEND_OF_PAGE
{unshare} bash -eux inside.sh"
    );
    run(name, &format!("```sh\n{script}\n```"));
}
