//! The reason why a client's connection attempt failed, or an established connection ended.

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DownReason {
    /// The peer has no cluster ID yet. The client can't use it, because it could still join any
    /// cluster.
    #[error("not part of a cluster yet")]
    NoCluster,
    /// Any other reason. The text is only used in logs and error messages.
    #[error("{0}")]
    Other(String),
}
