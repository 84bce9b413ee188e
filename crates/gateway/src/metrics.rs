//! The gateway's Prometheus metrics, under the names that etcd's dashboards and alerts use.
//!
//! An etcd member has its own log and its own disk. A gateway has neither, so it reports the log
//! and the disks of the cluster's processes instead: see [`processes`].

pub(crate) mod activity;
mod calls;
mod processes;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::FutureExt;
use futures::future::OptionFuture;
use synod_console::MetricsPage;
use synod_protocol::ClientId;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::convert::etcd_revision;
use crate::grpc;
use crate::membership::Membership;
use crate::version::{CLUSTER_VERSION, VERSION};
pub(crate) use calls::{RpcRecorder, client_timeout, received_messages, short_calls};
use processes::Processes;

/// Answers Prometheus scrapes. All threads share one exporter.
pub(crate) struct Exporter {
    membership: Arc<Membership>,
    started: Instant,
    /// Locked while the cluster's processes are polled for their metrics, so that concurrent
    /// scrapes cause only one poll at a time.
    processes: Mutex<Processes>,
}

impl Exporter {
    pub(crate) fn new(membership: Arc<Membership>) -> Arc<Exporter> {
        let exporter =
            Arc::new(Exporter { membership, started: Instant::now(), processes: Mutex::default() });

        // Inside a `synod-server`, the gateway's metrics become part of the server's metrics page.
        if let Some(roles) = exporter.membership.local_roles() {
            let weak = Arc::downgrade(&exporter);
            roles.include_gateway(Box::new(move || {
                let page = OptionFuture::from(weak.upgrade().map(|it| async move { it.page().await }));
                page.map(Option::unwrap_or_default).boxed()
            }));
        }
        exporter
    }

    /// Returns the body of `/metrics`. Inside a `synod-server`, it includes the metrics of the
    /// server's roles.
    pub(crate) async fn render(&self) -> String {
        if let Some(roles) = self.membership.local_roles() {
            return roles.metrics().await;
        }

        let mut page = MetricsPage::default();
        page.process(self.started.elapsed());
        synod_console::request_log::add_metrics(&mut page);
        if let Some(end) = synod_link::report_expiry(self.membership.cluster(), ClientId(0).into()) {
            let help =
                "Earliest expiry time of the certificates that this process relies on, in seconds since 1970";
            page.gauge("synod_certificate_end_seconds", help).value(end as f64);
        }
        page.merge(self.page().await, None);
        page.encode()
    }

    /// Collects the gateway's part of `/metrics`.
    async fn page(&self) -> MetricsPage {
        let asked_at = Instant::now();
        let mut processes = self.processes.lock().await;
        processes.poll_unless_since(asked_at, self.membership.cluster(), self.membership.poller()).await;

        let mut page = MetricsPage::default();
        self.render_own(&mut page);
        processes.render(&mut page);
        calls::render(&mut page);
        activity::render(&mut page);
        page
    }

    fn render_own(&self, page: &mut MetricsPage) {
        let poller = self.membership.poller();
        let id = self.membership.member_id();
        page.gauge("synod_release_info", "Release and commit of this program, as labels.")
            .labelled([("release", synod_console::RELEASE)], 1.0);
        page.gauge(
            "etcd_server_has_leader",
            "Whether the cluster is available to this gateway. 1 is yes, 0 is no.",
        )
        .value(poller.has_leader().into());
        page.gauge("etcd_server_is_leader", "Whether clients see this gateway as the leader.")
            .value((poller.has_leader() && self.membership.is_leader()).into());
        page.gauge(
            "etcd_server_is_learner",
            "Whether this member is a learner in etcd's sense, waiting to be promoted.",
        )
        .value(self.membership.is_learner().into());
        page.counter(
            "etcd_server_leader_changes_seen_total",
            "Number of leader changes that this gateway has seen.",
        )
        .value(poller.leader_changes() as f64);

        page.gauge("etcd_server_id", "This gateway's id in the member list.")
            .labelled([("server_id", format!("{id:x}"))], 1.0);
        page.gauge("etcd_server_version", "Version of the etcd API that this gateway implements.")
            .labelled([("server_version", VERSION)], 1.0);
        page.gauge("etcd_cluster_version", "etcd cluster version that this gateway reports.").labelled(
            [("cluster_version", CLUSTER_VERSION.strip_suffix(".0").unwrap_or(CLUSTER_VERSION))],
            1.0,
        );

        for name in [
            "etcd_mvcc_db_total_size_in_bytes",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "etcd_debugging_mvcc_db_total_size_in_bytes",
        ] {
            page.gauge(name, "Total size of the keys and values, in bytes.").value(poller.bytes() as f64);
        }
        page.gauge(
            "etcd_debugging_mvcc_current_revision",
            "The highest revision that this gateway has seen.",
        )
        .value(etcd_revision(poller.high_water().get()) as f64);

        page.gauge(
            "etcd_network_active_peers",
            "1 if the member in the Remote label is running and reaches a quorum, otherwise 0.",
        );
        let serving = self.membership.serving();
        for peer in self.membership.all().iter().filter(|peer| peer.id != id && !peer.is_learner) {
            let labels = [("Local", format!("{id:x}")), ("Remote", format!("{:x}", peer.id))];
            page.labelled(labels, serving.iter().any(|member| member.id == peer.id).into());
        }

        for (name, help, bytes) in [
            ("client_grpc_received", "Bytes received from gRPC clients.", grpc::RECEIVED_BYTES.load(Relaxed)),
            ("client_grpc_sent", "Bytes sent to gRPC clients.", grpc::SENT_BYTES.load(Relaxed)),
        ] {
            page.counter(&format!("etcd_network_{name}_bytes_total"), help).value(bytes as f64);
        }

        let traffic = synod_link::traffic();
        page.counter("etcd_network_peer_received_bytes_total", "Bytes received from each Synod process.");
        for (node, traffic) in &traffic {
            page.labelled([("From", node)], traffic.received_bytes() as f64);
        }
        page.counter("etcd_network_peer_sent_bytes_total", "Bytes sent to each Synod process.");
        for (node, traffic) in &traffic {
            page.labelled([("To", node)], traffic.sent_bytes() as f64);
        }
    }
}
