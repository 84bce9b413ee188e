//! The audit log has the address of each write's client, even if that client changes its learner.

use std::time::Duration;

use synod_client::{Client, Options};
use synod_link::host::Host;
use tokio::time::sleep;

use super::etcds::{found, hosts};
use crate::seeds::for_seeds;

#[test]
fn a_write_has_a_client_line_although_its_learner_is_cut_off() {
    for_seeds(async || {
        let members = hosts::<3>();
        members.iter().for_each(|member| member.tuning.set(&[("SYNOD_AUDIT_LOG", "true")]));
        found(&members, "").await;
        let client = Client::connect(members[0].file(), Options { deadline: Duration::from_secs(60) });

        // The client's learner misses a write when its turn comes, so another learner answers.
        let mut revisions = vec![client.put("key", "value").await.unwrap().value];
        for isolated in members.iter().chain(&members) {
            for other in members.iter().filter(|other| other.name != isolated.name) {
                other.host.change_route(&isolated.host, |route| route.is_cut = true);
            }
            revisions.push(client.put("key", "value").await.unwrap().value);

            members.iter().for_each(|member| member.host.mend_routes());
            sleep(Duration::from_secs(5)).await;
        }

        let log = String::from_iter(members.iter().map(|member| member.log()));
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("audit_client")));
        for revision in revisions {
            let fields = format!("revision={} client={} ", revision.0, Host::current().address());
            assert!(lines.iter().any(|line| line.contains(&fields)), "no line has {fields}: {lines:#?}");
        }
    });
}
