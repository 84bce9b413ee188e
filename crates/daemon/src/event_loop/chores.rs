//! The event loop's *chores*: the work that it does between two batches. It answers requests for
//! reports, metrics and probes, handles the watchdog's ticks, and connects the role's storage to
//! the [`Scrubber`], which checks for corrupt files in the background.

use std::time::Duration;

use synod_process::Maintenance;
use synod_protocol::cluster::Settings;
use synod_protocol::message::{Message, Status, ToClient};
use synod_protocol::role::{Effects, Role};
use synod_protocol::scrub::ScrubReport;
use synod_protocol::trace::events::{Health, TraceMessage, TraceReply};
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;
use synod_protocol::{ClientId, Cluster, Control, DiskReport, Halt, HealthReport, NodeId, VersionReport};
use tracing::warn;

use super::EventLoop;
use crate::condition::RoleReport;
use crate::data_dir::{DataDir, cluster_version, corrupt_small_files, placement};
use crate::inbox::{Chore, as_received};
use crate::metrics::{MetricsSnapshot, PeerStatus};
use crate::readiness::read_timeout;
use crate::scrubber::{ScrubHistory, Scrubber, find_corrupt_files};

impl<R, D> EventLoop<R, D>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    D: Maintenance<R> + Send + 'static,
{
    pub(super) fn run_chore(&mut self, now: Duration, chore: Chore) -> Result<(), Halt> {
        let complaints = &mut self.process.network.complaints;
        match chore {
            Chore::ReportTrace(viewer, ask, credit) if ask == synod_link::RESTART_TEST => {
                let (inputs, mut counters) = (self.transport.inputs().clone(), ask);
                counters.every = 0;
                let done = move || inputs.chore(Chore::ReportTrace(viewer, counters, credit));
                self.restart_check.start(self.transport.cluster(), &self.process.network, done);
            }
            Chore::ReportTrace(viewer, ask, _credit) => {
                let events = TraceMessage::Events(
                    TraceReply { health: self.health(), ..self.recorder.report(&ask) }.into(),
                );
                let max_bytes = self.transport.cluster().tuning.peer_queue_bytes;
                self.transport.write(viewer, |outbox| {
                    // Drop the reply if the peer isn't reading, so that its queue stays bounded.
                    if outbox.queued_bytes() as u64 <= max_bytes {
                        outbox.push_trace(&events);
                    }
                });
            }
            Chore::ReportControls((node, _), _credit) => {
                self.send_control(node, &Control::ControlTrace(self.recorder.report_controls()));
            }
            Chore::ReportVersions((node, _), _credit) => {
                if self.version_retry_at.is_some() {
                    self.keep_cluster_version(now)?;
                }
                if let Some(stall) = self.process.role.report().stall {
                    self.send_control(node, &Control::Stall(stall));
                }

                let report =
                    VersionReport::new(synod_console::RELEASE, self.version, self.version_retry_at.is_none());
                self.send_control(node, &Control::Versions(report));
            }
            Chore::ReportSettings((node, _), _credit) => {
                let Cluster { name, limits, tuning, .. } = self.transport.cluster();
                let settings = Control::ClientSettings {
                    name: name.clone(),
                    limits: *limits,
                    session_ttl_ms: tuning.session_ttl_ms,
                };
                self.send_control(node, &settings);
            }
            Chore::ReportHealth((node, _), _credit) => {
                self.poll_scrubber(now)?;
                let mut report = HealthReport::default();
                report.scrub = self.scrub_report();
                report.troubles = self.examine(now)?.troubles();
                report.claimed_by = self.examiner.claimed_by(now, &self.process.network);
                report.disk_delay_ms = self.process.network.disk_delay().as_millis() as u64;
                report.domain = crate::failure_domain::current();
                report.memory = self.disk.memory();
                report.expired_leases = self.process.role.report().expired_leases;
                report.disk = self.data.as_ref().map(|data| DiskReport {
                    total_bytes: data.total_bytes(),
                    is_exhausted: self.disk.is_exhausted(),
                });
                report.are_edits_durable = self.save_placement();
                report.symptoms = self.monitor.symptoms(now, &self.process.network);
                let findings = self.restart_check.findings();
                self.examiner.report_restart(&mut report, findings, &self.process.network);
                report.sync_us = self.monitor.slowest_sync().map(|took| took.as_micros() as u64);

                let (placement, edits) = self.process.network.placement();
                report.placement = placement.clone();
                report.edits = edits.clone();
                self.send_control(node, &Control::Health(report.into()));
            }
            Chore::Defragment((node, _), slot, _credit) => {
                let state = self.disk.defragment(&self.process.role, slot);
                self.send_control(node, &Control::Defragmentation(state));
            }
            Chore::Tick(tick) => {
                let synced = &self.recorder.counts().synced;
                self.monitor.measure(
                    now,
                    (tick.due.elapsed(), tick.overslept),
                    synced,
                    self.watchdog.take_probe(),
                );

                self.examiner.on_tick(now, &self.process.role, &self.process.network);
                self.restart_check.on_tick(now, self.transport.cluster(), &self.process.network);
                self.monitor.log_changes(now, &self.process.network);
                self.save_placement();
                self.poll_scrubber(now)?;
                self.disk.on_tick();
                self.slow_requests.on_tick(now, |node| self.process.network.is_connected(node));
                if self.monitor.is_suspicious() {
                    tick.repeat_soon();
                }
            }
            // The HTTP client may have disconnected, so a failure to reply is ignored.
            Chore::Scrape(reply) => drop(reply.send(self.metrics_snapshot(now)?)),
            Chore::Examine(reply) => drop(reply.send(self.examine(now)?)),
            Chore::Verify(reply) => drop(reply.send(self.verify_files()?)),
            Chore::TryRead(probe) => {
                let timeout = read_timeout(self.process.network.disk_delay());
                if let Some((client, request)) = self.readiness.on_probe(now, timeout, probe) {
                    self.read_as(client, &request)?;
                }
            }
            Chore::LookAround => self.process.network.look_around(now),
            Chore::Refused(why) => complaints.record_refusal(now, &why),
            Chore::Forbidden(user) => {
                if let Some(total) = complaints.refused.record(now) {
                    warn!(
                        ?user,
                        total,
                        "refused an administrative request from a user: it requires the cluster's own \
                             client.pem"
                    );
                }
            }
            Chore::Garbage(peer, error) => {
                if let Some(total) = complaints.garbage.record(now) {
                    warn!(%peer, %error, total, "closed a connection that sent a malformed frame");
                }
            }
            #[cfg(test)]
            Chore::Inspect(inspect) => inspect(&mut self.process.network, self.transport.dropped()),
        }
        Ok(())
    }

    /// Runs a batch with a single request from `client`, the internal client of readiness probes.
    fn read_as(&mut self, client: NodeId, request: &Message) -> Result<(), Halt> {
        let role = &mut self.process.role;
        let start = self.recorder.start();

        let mut batch = Effects::default();
        // Cancel the previous read, in case it hangs. A role cancels a client's requests when it is
        // told that the client has disconnected.
        role.on_link(client, false, &mut batch);
        role.on_message(client, as_received(request), &mut batch).expect("every client may ask this");
        role.end_of_batch(&mut batch);

        let done = self.process.release(batch, &mut self.disk, || start.elapsed());
        let done = done.map_err(|error| self.storage_failure("sync its records to disk", &error))?;
        self.send(done)
    }

    fn health(&self) -> Health {
        Health {
            version: env!("CARGO_PKG_VERSION").into(),
            free_bytes: self.data.as_ref().map(DataDir::free_bytes),
            is_read_only: self.data.as_ref().is_some_and(DataDir::is_read_only),
            is_in_memory: self.data.as_ref().is_some_and(DataDir::is_in_memory),
            certified_until: synod_link::report_expiry(self.transport.cluster(), self.process.network.node),
        }
    }

    fn examine(&mut self, now: Duration) -> Result<RoleReport, Halt> {
        let status = self.status()?;
        let is_read_only = self.data.as_ref().is_some_and(DataDir::is_read_only);
        Ok(self.examiner.report(now, &self.process.role, &self.process.network, status, is_read_only))
    }

    /// Asks the role for its status with a message, as any client does.
    fn status(&mut self) -> Result<Status, Halt> {
        let own = self.process.network.node;
        let mut effects = Effects::default();
        let request = as_received(&Message::ask_status(own, 0));
        self.process
            .role
            .on_message(ClientId(0).into(), request, &mut effects)
            .expect("every client may ask this");

        // Keep only the status. The request changes nothing, so other output can be discarded.
        let released = effects.release(&mut self.disk);
        let released = released.map_err(|error| self.storage_failure("report its status", &error))?;

        let status = released.messages.into_iter().find_map(|(_, message)| match message {
            Message::Client(ToClient::Status { status, .. }) => Some(status),
            _ => None,
        });
        Ok(status.expect("every role answers this at once"))
    }

    fn metrics_snapshot(&mut self, now: Duration) -> Result<MetricsSnapshot, Halt> {
        let report = self.examine(now)?;
        let (network, cluster) = (&self.process.network, self.process.network.cluster());
        let findings = self.restart_check.on_scrape(now, self.transport.cluster(), network);

        let role = self.process.role.report();
        let site_losses = role.usable_members.map(|usable| {
            let (file, edits) = network.placement();
            let members = cluster.nodes().map(|(node, _)| node);
            file.with(edits).site_losses(members, &cluster.quorums, |node| usable.contains(&node))
        });

        Ok(MetricsSnapshot {
            site_losses: site_losses.unwrap_or_default(),
            symptoms: self.monitor.symptoms(self.recorder.start().elapsed(), network),
            node: network.node,
            cluster: cluster.clone(),
            troubles: report.troubles(),
            status: report.status,
            files: self.examiner.file_report(&findings, network),
            failed_trials: findings.failed_trials,
            is_disk_exhausted: self.disk.is_exhausted(),
            is_stalled: role.stall.is_some(),
            is_loading: role.is_loading,
            spare_disks: role.spare_disks,
            history_truncations: role.history_truncations,
            memory: self.disk.memory(),
            scrub: self.scrub_report(),
            counts: self.recorder.counts().clone(),
            complaints: network.complaints.clone(),
            dropped: self.transport.dropped().count(),
            connections: network.connections(),
            peers: PeerStatus::all(network),
            received_bytes: self.received_bytes,
            sent_bytes: self.transport.sent_bytes(),
            health: self.health(),
            cluster_version: self.version,
            directory: self.data.as_ref().map(DataDir::directory),
        })
    }

    /// Creates the scrubber, if the role has a data directory. Call this after `set_data_dir`.
    pub(crate) fn enable_scrubs(&mut self, settings: &Settings, history: ScrubHistory) {
        self.scrubber = self.data.as_ref().map(|data| Scrubber::new(data.directory(), settings, history));
    }

    pub(super) fn poll_scrubber(&mut self, now: Duration) -> Result<(), Halt> {
        let Some(scrubber) = &mut self.scrubber else { return Ok(()) };
        let has_begun = scrubber.poll(now, &mut self.process.role, &mut self.disk);
        if has_begun.map_err(|error| self.storage_failure("repair a corrupt file", &error))? {
            self.recheck_small_files(now);
        }
        Ok(())
    }

    /// Checks the `placement` and `cluster-version` files, which the scrubber doesn't read. If a
    /// file is corrupt or outdated, it is marked as unsaved, so that the event loop rewrites it
    /// from memory.
    fn recheck_small_files(&mut self, now: Duration) {
        let Some(directory) = self.data.as_ref().map(DataDir::directory) else { return };
        if let Some(scrubber) = &self.scrubber {
            corrupt_small_files(&directory).for_each(|file| scrubber.history().record_corruption(file));
        }

        self.recorded_edits = placement::read(&directory);
        if self.version.is_some()
            && cluster_version::read(&directory).is_ok_and(|found| found < self.recorded_version)
        {
            self.recorded_version = None;
            self.version_retry_at = Some(now);
        }
    }

    /// Checks all of the role's files on this thread, and starts the repair of any corrupt file.
    /// Returns true if nothing needs repair. This blocks the role, so it is used only during a
    /// shutdown.
    pub(super) fn verify_files(&mut self) -> Result<bool, Halt> {
        if let Some(data) = &self.data
            && self.disk.unrepaired(&self.process.role).is_empty()
        {
            for file in find_corrupt_files(&data.directory(), self.disk.scrub_targets(&self.process.role)) {
                tracing::error!(
                    file,
                    hint = "check the disk",
                    "found a corrupt file; delaying shutdown until it is repaired"
                );
                let begun = self.disk.on_corrupt_file(&mut self.process.role, &file);
                if begun.map_err(|error| self.storage_failure("repair a corrupt file", &error))?
                    && let Some(scrubber) = &self.scrubber
                {
                    scrubber.history().record_corruption(file);
                }
            }
        }
        Ok(self.disk.unrepaired(&self.process.role).is_empty())
    }

    pub(super) fn scrub_report(&self) -> Option<ScrubReport> {
        Some(self.scrubber.as_ref()?.report(self.disk.unrepaired(&self.process.role)))
    }
}
