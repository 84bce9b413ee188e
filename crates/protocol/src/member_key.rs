//! Member keys: how a caller at a peer port shows that it can read a member's directory, where no
//! authority of the operator's vouches for it.
//!
//! A key is a bearer secret, which travels after a hello. A member tells anybody its key's digest,
//! so the others learn that from its listed address, as a callback does. There is no shared secret
//! that a joining member would lack, or that a removed one would keep.

use std::fmt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The secret of one member.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberKey {
    /// The member's number.
    pub number: u16,
    /// Random bits.
    pub secret: u128,
}

impl MemberKey {
    /// The name of its file, beside the member's cluster file.
    pub const FILE: &str = "member.key";

    /// The key in a file, if that can be read and has one.
    pub fn read(path: &Path) -> Option<MemberKey> {
        let text = std::fs::read_to_string(path).ok()?;
        let (number, secret) = text.trim().split_once(' ').filter(|(_, secret)| secret.len() == 32)?;
        Some(MemberKey { number: number.parse().ok()?, secret: u128::from_str_radix(secret, 16).ok()? })
    }

    /// The text of its file.
    pub fn text(&self) -> String {
        format!("{} {:032x}\n", self.number, self.secret)
    }
}

impl fmt::Debug for MemberKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberKey").field("number", &self.number).finish_non_exhaustive()
    }
}

/// Where a caller has its key.
#[derive(Clone, Debug)]
pub enum KeySource {
    /// It is the member itself.
    Own(MemberKey),
    /// In a file that is read for each connection, since a restore replaces it.
    File(PathBuf),
}

/// What a member tells whoever asks for its roster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicFacts {
    /// The digest of its key.
    pub key_digest: String,
    /// The cluster's largest value, which a joining member needs before it has a key.
    pub value_bytes: u64,
    /// After [`Trailer::LookFor`]: the address that it has dialed, and the digest told there.
    pub found: Option<(String, String)>,
    /// The cluster of the acceptor there, and the number of the roster that it has recorded.
    pub found_roster: Option<(crate::ClusterId, u64)>,
}

/// The last part of a greeting's frame. Releases before 0.1.3 neither send nor read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Trailer {
    /// After a caller's hello.
    Key(MemberKey),
    /// After the reply to a request for the roster.
    Facts(PublicFacts),
    /// After such a request: first dial the listed address of the member with this number.
    LookFor(u16),
    /// After such a request: the member with this key runs at this URL, and not at its listed one.
    /// Release 0.1.3 ignores it.
    Moved(MemberKey, String),
}
