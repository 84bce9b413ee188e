//! Makes a directory as `etcdutl snapshot restore` does, for tests that have no etcd.

use std::fs;
use std::path::Path;

/// A field of a protobuf message, of fewer than 128 bytes.
fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    assert!(bytes.len() < 128);
    [&[tag << 3 | 2, bytes.len() as u8], bytes].concat()
}

fn record(kind: u8, data: &[u8]) -> Vec<u8> {
    let record = [&[1 << 3, kind][..], &field(3, data)].concat();
    [&(record.len() as u64).to_le_bytes()[..], &record].concat()
}

/// Restores `snapshot` into a data directory, for the member at the index `own` among these names
/// and peer URLs.
pub(crate) fn restore(snapshot: &Path, directory: &Path, members: &[(String, String)], own: usize) {
    let member = directory.join("member");
    let _may_be_absent = fs::remove_file(member.join("snap"));
    ["snap", "wal"].iter().for_each(|name| fs::create_dir_all(member.join(name)).unwrap());
    fs::copy(snapshot, member.join("snap/db")).unwrap();
    let mut wal = record(1, &[1 << 3, own as u8 + 1, 2 << 3, 77]);
    for (id, (name, url)) in (1..).zip(members) {
        let added = format!(r#"{{"id":{id},"name":"{name}","peerURLs":["{url}"]}}"#);
        wal.extend(record(2, &[&[2 << 3, 1][..], &field(4, &field(4, added.as_bytes()))].concat()));
    }
    fs::write(member.join("wal/0000000000000000-0000000000000000.wal"), wal).unwrap();
}
