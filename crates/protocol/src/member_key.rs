//! Member keys, which authenticate connections to a peer port if there is no certificate authority.
//! Each member keeps its own key in its data directory. By presenting a key, a process proves that
//! it can read that directory.
//!
//! A key is a bearer secret, which the dialing process sends in the handshake. To verify a key, the
//! receiver dials the key's member at its address in the member list, and asks for the digest of
//! that member's key. The presented key must have the same digest. Any process may ask for the
//! digest. The scheme trusts whichever process answers at a listed address.
//!
//! The members share no secret. So a joining member doesn't have to be given one, and a removed
//! member can't keep one.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The secret of one member.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberKey {
    /// The member's number, such as 2 for the server that runs a2, p2 and l2.
    pub number: u16,
    /// Random bits.
    pub secret: u128,
}

impl MemberKey {
    /// The name of the key file, which is in the same directory as the member's cluster file.
    pub const FILE: &str = "member.key";

    /// Reads a key file. Returns `None` if the file is unreadable or malformed.
    pub fn read(path: &Path) -> Option<MemberKey> {
        let text = std::fs::read_to_string(path).ok()?;
        let (number, secret) = text.trim().split_once(' ').filter(|(_, secret)| secret.len() == 32)?;
        Some(MemberKey { number: number.parse().ok()?, secret: u128::from_str_radix(secret, 16).ok()? })
    }

    /// The contents of the key's file.
    pub fn text(&self) -> String {
        format!("{} {:032x}\n", self.number, self.secret)
    }
}

impl fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberKey").field("number", &self.number).finish_non_exhaustive()
    }
}

/// The source of the key that a process presents when it dials.
#[derive(Clone, Debug)]
pub enum KeySource {
    /// The process is the member itself, and has its key in memory.
    Own(MemberKey),
    /// The key is in this file. The file is read for each connection, because a restore replaces
    /// it.
    File(PathBuf),
}

/// The information that a member sends to any process that asks for its roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicFacts {
    /// The digest of the member's key.
    pub key_digest: String,
    /// The cluster's limit on the size of a value. It is public because a joining member needs it
    /// before it has a key.
    pub value_bytes: u64,
    /// Only in reply to [`Trailer::LookFor`]: the address that the replying member dialed, and the
    /// key digest that it received from there.
    pub found: Option<(String, String)>,
    /// Only in reply to `LookFor`: the cluster of the acceptor at the dialed address, and the
    /// number of that acceptor's roster.
    pub found_roster: Option<(crate::ClusterId, u64)>,
}

/// An optional last part of a handshake frame. Releases before 0.1.3 neither send nor read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trailer {
    /// Follows the hello of the side that dialed, and presents its key.
    Key(MemberKey),
    /// Follows the reply to a request for the roster.
    Facts(PublicFacts),
    /// Follows a request for the roster. Asks the receiver to dial the listed address of the member
    /// with this number, and to report in its `PublicFacts` what it found there.
    LookFor(u16),
    /// Follows a request for the roster. Reports that the member with this key runs at this URL,
    /// instead of its listed URL. Release 0.1.3 ignores it.
    Moved(MemberKey, String),
}
