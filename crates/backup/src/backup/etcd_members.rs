//! Reads the member list from an etcd member's database file. That etcd may be running.

use std::fs::File;
use std::io;
use std::path::Path;

use bytes::Bytes;

use super::bbolt::Database;

/// A running etcd may overwrite a page while this process reads the file, so a failed read is
/// repeated.
const ATTEMPTS: usize = 5;

/// The JSON of each member in the file `member/snap/db`. This takes no lock, and changes nothing.
pub fn etcd_members(database: &Path) -> io::Result<Vec<Bytes>> {
    (1..ATTEMPTS).find_map(|_| read(database).ok()).map_or_else(|| read(database), Ok)
}

fn read(database: &Path) -> io::Result<Vec<Bytes>> {
    let mut members = Vec::new();
    let has_bucket = Database::open(File::open(database)?)?.scan("members", |entry| {
        members.push(entry.value);
        Ok(())
    })?;
    if has_bucket { Ok(members) } else { Err(io::Error::other("etcd's database has no member list")) }
}
