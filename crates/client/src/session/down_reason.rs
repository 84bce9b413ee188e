//! Why a dial has failed, or a connection has ended.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DownReason {
    /// The peer may still enter any cluster.
    #[error("it knows no cluster yet")]
    NoCluster,
    /// A reason that is only shown.
    #[error("{0}")]
    Other(String),
}
