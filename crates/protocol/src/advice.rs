//! Advice that fits the cluster. One that runs with etcd's flags forms by itself, and changes its
//! members through `etcdctl`. Journals and handshakes can't know that when they word their errors.

/// The name of every cluster that runs with etcd's flags. Its id tells it from others.
pub const LIKE_ETCD: &str = "like-etcd";

/// The commands that don't work there.
const OF_CLUSTER_FILES: [&str; 2] = ["synod admin form", "synod admin change"];

/// `text` for the cluster with this name. With etcd's flags, it ends before the first clause that
/// names a command for cluster files: the member says itself what it waits for, or what to do.
pub fn fitted<'a>(text: &'a str, cluster_name: &str) -> &'a str {
    let command = OF_CLUSTER_FILES.iter().filter_map(|command| text.find(command)).min();
    let (Some(command), LIKE_ETCD) = (command, cluster_name) else { return text };
    let clause =
        ["; ", ". ", ", see ", " for `"].iter().filter_map(|start| text[..command].rfind(start)).max();
    &text[..clause.unwrap_or(command)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::handshake::NEW_DISK_ADVICE;

    #[test]
    fn only_advice_that_cannot_work_is_left_out() {
        assert_eq!(fitted(NEW_DISK_ADVICE, "other"), NEW_DISK_ADVICE);
        assert_eq!(fitted(NEW_DISK_ADVICE, LIKE_ETCD), "keep its data directory as it is");
        assert_eq!(fitted("a1 isn't open, see `synod admin form`", LIKE_ETCD), "a1 isn't open");
        assert_eq!(fitted("a; see `synod admin recover`", LIKE_ETCD), "a; see `synod admin recover`");
    }
}
