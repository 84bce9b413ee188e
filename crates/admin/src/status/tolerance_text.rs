//! The text of the lines `acceptors`, `learners` and `may lose` in the status.

use synod_protocol::advice::Deployment;
use synod_protocol::membership::redundancy::SpareDisks;

use super::ClusterStatus;
use super::assessment::{AcceptorTolerance, LaggingAcceptor, LearnerTolerance, NoQuorum};
use super::problem::format_thousands;

impl ClusterStatus {
    /// Describes how many disks may be lost at this moment.
    pub fn spare_disks(&self) -> String {
        let (acceptors, learners) = (self.acceptors.more_failures, self.learners.more_failures);
        SpareDisks { acceptors, learners }.describe(self.learners.count)
    }
}

impl AcceptorTolerance {
    /// What `synod status` prints about the acceptors.
    pub fn verdict(&self) -> String {
        self.worded(Deployment::Daemons, None)
    }

    /// `limit` is the reason why no acceptor may fail even if more are up than needed.
    pub(super) fn worded(&self, deployment: Deployment, limit: Option<&str>) -> String {
        let AcceptorTolerance { count, needed, needed_to_choose, open, unformed, more_failures, .. } = self;
        let but = self.problems();
        if let Some(cause) = self.no_quorum() {
            return match cause {
                NoQuorum::NotFormed => {
                    format!("not formed: {unformed} of {count} acceptors wait for {}", deployment.founder())
                }
                NoQuorum::FullDisks => format!(
                    "nothing new can be chosen: {} ({needed_to_choose} of {count} with free space needed, {open} up)",
                    but.join("; ")
                ),
                NoQuorum::NotVoting => {
                    format!("no quorum, although {open} of {count} acceptors are up: {}", but.join("; "))
                }
                NoQuorum::TooFew => {
                    let but: String = but.iter().map(|problem| format!("; {problem}")).collect();
                    format!("no quorum: {needed} of {count} acceptors needed, {open} up{but}")
                }
            };
        }
        if !self.electable {
            return format!(
                "no leader could be elected after this one: {needed} of {count} acceptors needed, {open} up"
            );
        }
        if let Some(limit) = limit
            && open > needed
            && but.is_empty()
        {
            return format!("no more acceptor may fail: {open} are up, but {limit}");
        }
        match more_failures {
            // The quorum includes acceptors that this command doesn't reach.
            0 if open < needed => {
                format!(
                    "no more acceptor may fail, as far as is known: {needed} of {count} needed, {open} reached"
                )
            }
            0 => {
                let but: String = but.iter().map(|problem| format!("{problem}; ")).collect();
                format!("no more acceptor may fail: {but}{needed} of {count} acceptors needed, {open} up")
            }
            more => {
                let may = if *more == 1 {
                    "1 more acceptor may fail".into()
                } else {
                    format!("{more} more acceptors may fail")
                };
                let but = if but.is_empty() { String::new() } else { format!(": {}", but.join("; ")) };
                format!("{may}{but} ({needed} of {count} needed, {open} up)")
            }
        }
    }

    /// Why some acceptors that are up don't count.
    fn problems(&self) -> Vec<String> {
        let behind = self.behind.iter();
        let behind = behind.map(|LaggingAcceptor { id, slots }| {
            format!("{id} is still catching up, {} slots to go", format_thousands(*slots))
        });
        let full = self.full.iter().map(|id| format!("{id} has a full disk"));
        behind.chain(full).chain(self.waiting.iter().cloned()).collect()
    }
}

impl LearnerTolerance {
    /// What `synod status` prints about the learners.
    pub fn verdict(&self) -> String {
        let LearnerTolerance { count, up, needed_to_drop, floor, holders, more_failures } = self;
        let mut text = match (up, holders.as_slice(), more_failures) {
            (0, _, _) => format!("none serves: 1 of {count} needed"),
            (_, [], _) => format!(
                "none that answers has the slots below {floor}, which the acceptors have discarded; check each learner's --data-dir, or start the other learners with their data directories"
            ),
            (_, [only], _) if *up > 1 => {
                format!(
                    "{only} must not fail: no other learner has the slots below {floor}, which the acceptors have discarded"
                )
            }
            (_, _, 0) => "no more learner may fail".into(),
            (_, _, 1) => "1 more learner may fail".into(),
            (_, _, more) => format!("{more} more learners may fail"),
        };
        if *up > 0 {
            text += &format!(" (1 of {count} needed, {up} up)");
        }
        if up < needed_to_drop && *up > 0 {
            text +=
                &format!("; the acceptors can't truncate their logs until {needed_to_drop} learners are up");
        }
        text
    }
}
