//! The status of a cluster, as text.

use std::collections::BTreeMap;

use synod_protocol::Size;
use synod_protocol::advice::Deployment;
use synod_protocol::message::SizeQuota;

use super::diagnosis::Diagnosis;
use super::health::Summary;
use super::{Assessment, ClusterStatus, Leader, Process, State};

impl std::fmt::Display for ClusterStatus {
    /// Renders the status in aligned columns.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.write_with(f, &Assessment::default(), &Diagnosis::default(), &"")
    }
}

impl ClusterStatus {
    /// Writes the table, with the diagnosis and `more` lines in its summary.
    pub(crate) fn write_with(
        &self,
        f: &mut std::fmt::Formatter<'_>,
        assessment: &Assessment,
        diagnosis: &Diagnosis,
        more: &dyn std::fmt::Display,
    ) -> std::fmt::Result {
        if self.mismatch {
            // A caller that is refused learns nothing about the leader or the quorum.
            writeln!(
                f,
                "cluster    {}: this certificate or this cluster file doesn't match the running processes",
                self.name
            )?;
            return self.rows(f);
        }
        writeln!(f, "cluster    {}", self.name)?;
        match &self.leader {
            Some(Leader { proposer, ballot, chosen }) => {
                writeln!(f, "leader     {proposer} at ballot {ballot}, chosen up to slot {chosen}")?;
            }
            None if self.processes.iter().any(|it| matches!(it.state, Some(State::Proposer { .. }))) => {
                let reason = if self.acceptors.quorum {
                    "none of the proposers that answer has been elected"
                } else {
                    "no proposer can be elected without a quorum of acceptors"
                };
                writeln!(f, "leader     none answers as the leader: {reason}")?;
            }
            None => writeln!(f, "leader     none answers")?,
        }
        if let Some(next_roster) = self.next_roster {
            writeln!(f, "members    about to change, from version {} to {next_roster}", self.members)?;
        }
        self.servers(f)?;
        let verdict = self.loss_of_acceptors().unwrap_or_else(|| {
            self.acceptors.worded(Deployment::of(&self.name), assessment.acceptor_limit.as_deref())
        });
        writeln!(f, "acceptors  {verdict}")?;

        let learner_limit = if self.acceptors.quorum {
            assessment.learner_limit.as_deref()
        } else {
            Some("the cluster already lacks a quorum of acceptors")
        };
        if self.learners.up == 0 && assessment.reads {
            writeln!(f, "learners   none answers this machine")?;
        } else if let Some(limit) = learner_limit
            && self.learners.more_failures == 0
            && self.learners.holders.len() > 1
        {
            writeln!(f, "learners   no more learner may fail: {} are up, but {limit}", self.learners.up)?;
        } else {
            writeln!(f, "learners   {}", self.learners.verdict())?;
        }
        writeln!(f, "may lose   {}", self.spare_disks())?;
        if let Some(total) = self.total {
            writeln!(f, "limit      {}", describe_quota(total, |part, whole| Size(part).of(whole)))?;
        }
        write!(f, "{assessment}{diagnosis}{}{more}", Summary(self, diagnosis))?;
        self.rows(f)
    }

    /// What to do if no acceptor is formed, although a learner has data: the cluster isn't new.
    pub fn loss_of_acceptors(&self) -> Option<String> {
        let has_data = |it: &&Process| matches!(it.state, Some(State::Learner { applied: 1.., .. }));
        let empty = self
            .processes
            .iter()
            .filter(|it| matches!(it.state, Some(State::Acceptor { formation: "empty", .. })));
        let learner =
            self.processes.iter().find(has_data).filter(|_| empty.count() == self.acceptors.count)?;
        Some(format!(
            "all acceptors are empty, but {} has a cluster's data: check the acceptors' --data-dir and mounts, or if their disks are lost, run \
             `synod admin recover --save FILE` to save the remaining data. To form a new cluster instead, empty the learners too",
            learner.id
        ))
    }

    /// A line about the addresses that several roles share, if there are any.
    fn servers(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut servers: BTreeMap<&str, Vec<bool>> = BTreeMap::new();
        self.processes.iter().for_each(|role| servers.entry(&role.address).or_default().push(role.up));
        servers.retain(|_, roles| roles.len() > 1);
        let silent =
            Vec::from_iter(servers.iter().filter(|(_, up)| !up.contains(&true)).map(|(address, _)| *address));
        let count = servers.len();
        match silent.len() {
            _ if count == 0 => Ok(()),
            0 => writeln!(f, "servers    {count} of {count} answer"),
            down => {
                writeln!(
                    f,
                    "servers    {} of {count} answer; no answer from {}",
                    count - down,
                    silent.join(", ")
                )
            }
        }
    }

    fn rows(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f)?;
        let width = self.processes.iter().map(|process| process.address.len()).max().unwrap_or(0).max(7);
        writeln!(f, "{:<4} {:<width$} {:<5} {:<9} DETAILS", "NODE", "ADDRESS", "UP", "STATE")?;
        for Process { id, address, up, trouble: problem, state, .. } in &self.processes {
            let up = if *up { "yes" } else { "no" };
            write!(f, "{id:<4} {address:<width$} {up:<5} ")?;
            match (state, problem) {
                (Some(state), Some(problem)) => writeln!(f, "{state}, {problem}")?,
                (Some(state), None) => writeln!(f, "{state}")?,
                (None, problem) => writeln!(f, "{}", problem.as_deref().unwrap_or("no answer"))?,
            }
        }
        Ok(())
    }
}

/// Describes the usage of the storage quota.
pub fn quota_usage(quota: SizeQuota) -> String {
    describe_quota(quota, |bytes, most_bytes| format!("{bytes} of {most_bytes} bytes"))
}

fn describe_quota(
    SizeQuota { most_bytes, bytes, is_counted }: SizeQuota,
    share: fn(u64, u64) -> String,
) -> String {
    let percent = u128::from(bytes) * 100 / u128::from(most_bytes.max(1));
    let rest = if is_counted { "" } else { "; not all keys are counted yet" };
    format!("{percent} % full: keys and values take {}{rest}", share(bytes, most_bytes))
}
