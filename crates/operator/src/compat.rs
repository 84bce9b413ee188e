//! Aliases for items that were renamed after they had been published (in commit 15f95a26). Each
//! alias keeps the old, *released* name working. New code uses the current names.

/// The released name of [`crate::bootstrap`].
pub mod admin {
    pub use crate::bootstrap::AcceptorList as Named;
    pub use crate::bootstrap::FormError;
    pub use crate::bootstrap::Formed;
    pub use crate::bootstrap::Plan;
    pub use crate::bootstrap::STARTUP_TIMEOUT as PATIENCE;
    pub use crate::bootstrap::describe;
    pub use crate::bootstrap::form;
    pub use crate::bootstrap::form_with;
    pub use crate::bootstrap::plan;
}

/// The released name of [`crate::rpc`].
pub mod ask {
    pub use crate::rpc::Connection as Conversation;
    pub use crate::rpc::RpcError as AskError;
    pub use crate::rpc::connect as begin;
    pub use crate::rpc::form;
    pub use crate::rpc::reconfigure as change;
    pub use crate::rpc::status;
}

/// The released name of [`crate::membership`].
pub mod members {
    pub use crate::membership::AcceptorList as Named;
    pub use crate::membership::Edit;
    pub use crate::membership::EditError;
    pub use crate::membership::MemberAddress as Place;
    pub use crate::membership::Membership as Present;
    pub use crate::membership::RPC_TIMEOUT as STEP;
    pub use crate::membership::ReconfigurationError as ChangeError;
    pub use crate::membership::cluster_file as file;
    pub use crate::membership::current_cluster as up_to_date;
    pub use crate::membership::describe;
    pub use crate::membership::discover as present;
    pub use crate::membership::next_roster as heir;
    pub use crate::membership::parse_node as node_of;
    pub use crate::membership::reconfigure as change;
}

/// The released name of [`crate::history`].
pub mod recall {
    pub use crate::history::HistoryUnavailable as Untold;
    pub use crate::history::key_history as changes_of;
}

/// The released name of [`crate::monitor`].
pub mod watch {
    pub use crate::monitor::Activity as Doing;
    pub use crate::monitor::Ballot;
    pub use crate::monitor::ClusterEvent as Happened;
    pub use crate::monitor::Column;
    pub use crate::monitor::CurrentLeader as Leads;
    pub use crate::monitor::Dashboard as Scene;
    pub use crate::monitor::Gap;
    pub use crate::monitor::Lane;
    pub use crate::monitor::Monitor as Watch;
    pub use crate::monitor::Role;
    pub use crate::monitor::Severity as Mood;
    pub use crate::monitor::Span;
    pub use crate::monitor::Throughput as Work;
    pub use crate::monitor::Verdict;
    pub use crate::monitor::WINDOW_MS;
    pub use crate::monitor::format_milliseconds as milliseconds;
}

// The following aliases are for items in modules that weren't renamed themselves. Each such module
// re-exports its group, for example `archive` re-exports `archive_aliases`.

pub(crate) mod archive_aliases {
    pub use crate::archive::RecoveryWindow as Stretch;
    pub use crate::archive::recover_to as moment;
}

pub(crate) mod backup_aliases {
    pub use crate::backup::BackupInfo as Made;
    pub use crate::backup::Reader as Reading;
}

pub(crate) mod explain_aliases {
    pub use crate::explain::ExplainError as JourneyError;
    pub use crate::explain::LastMinute as Minute;
    pub use crate::explain::Outage as Gone;
    pub use crate::explain::RecordedMessage as Passed;
    pub use crate::explain::SlotTrace as Journey;
    pub use crate::explain::Stopwatch as Watch;
    pub use crate::explain::last_minute as minute;
    pub use crate::explain::slot_trace as journey;
}

pub(crate) mod status_aliases {
    pub use crate::status::AcceptorTolerance as Acceptors;
    pub use crate::status::LaggingAcceptor as Behind;
    pub use crate::status::LearnerTolerance as Learners;
    pub use crate::status::format_thousands as grouped;
    pub use crate::status::quota_usage as how_full;
}

pub(crate) mod text_aliases {
    pub use crate::text::EscapeError as NotBytes;
    pub use crate::text::escape as show;
    pub use crate::text::raw_words as typed_words;
    pub use crate::text::unescape as parse;
}

impl crate::rpc::Connection {
    /// The released name of [`Self::closed`].
    #[inline]
    pub async fn broken(&mut self) -> crate::rpc::RpcError {
        self.closed().await
    }
}

impl crate::membership::Edit {
    /// The released name of [`Self::joining_acceptors`].
    #[inline]
    pub fn newcomers(
        &self,
        now: &synod_protocol::Roster,
    ) -> Result<Vec<(synod_protocol::AcceptorId, String)>, crate::membership::EditError> {
        self.joining_acceptors(now)
    }
}

impl<R: std::io::Read> crate::backup::Reader<R> {
    /// The released name of [`Self::with_replay`].
    #[inline]
    #[must_use]
    pub fn after(self, replay: Option<crate::archive::Replay>) -> Self {
        self.with_replay(replay)
    }
}

impl crate::explain::Stopwatch {
    /// The released name of [`Self::elapsed_us`].
    #[inline]
    pub fn us(self) -> u64 {
        self.elapsed_us()
    }
}

impl crate::monitor::Monitor {
    /// The released name of [`Self::dashboard`].
    #[inline]
    pub fn scene(&self) -> crate::monitor::Dashboard {
        self.dashboard()
    }
}
