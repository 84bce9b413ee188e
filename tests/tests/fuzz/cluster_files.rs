//! Cluster files as people write them.

use synod_protocol::Cluster;

use crate::corpus::fuzz;

/// Any text is refused with a readable error, or parsed; the same text always alike.
#[test]
fn of_any_text() {
    fuzz!("cluster_files__of_any_text", |bytes: &[u8]| {
        let text = String::from_utf8_lossy(bytes);
        match (Cluster::parse(&text, &[]), Cluster::parse(&text, &[])) {
            (Ok(cluster), Ok(again)) => {
                assert_eq!(cluster.limits_hash(), again.limits_hash());
                assert!(cluster.nodes().all(|(node, address)| cluster.address(node) == Some(address)));
            }
            (Err(error), Err(_)) => assert!(!error.to_string().is_empty()),
            (one, other) => panic!("{one:?}, then {other:?}"),
        }
    });
}
