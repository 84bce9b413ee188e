//! Computes the SHA-256 checksum at the end of a snapshot file. Hashing costs more than all other
//! work on the file's bytes, so it runs on a separate thread. Meanwhile, the request's own thread
//! sends those bytes and serves other clients.
//!
//! The module uses the TLS library's SHA-256. On processors without SHA instructions, that
//! library's assembly code is about twice as fast as the `sha2` crate.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use synod_link::host;
use tokio::task::JoinError;

use crate::error::EtcdError;

/// The checksum of the parts appended so far. Hashing of the last part may still be in progress.
pub(super) struct Checksum(BoxFuture<'static, Result<Context, JoinError>>);

impl Checksum {
    pub(super) fn new() -> Checksum {
        Checksum(ready(Ok(Context::new(&SHA256))).boxed())
    }

    /// Waits until the previous part is hashed, and then starts hashing `part`. The checksum thus
    /// holds only one part at a time (rule I14: memory stays bounded).
    pub(super) async fn append(self, part: Bytes) -> Result<Checksum, EtcdError> {
        let mut context = self.context().await?;
        let job = host::spawn_blocking(move || {
            context.update(&part);
            context
        });
        Ok(Checksum(job.boxed()))
    }

    pub(super) async fn finish(self) -> Result<Bytes, EtcdError> {
        Ok(Bytes::copy_from_slice(self.context().await?.finish().as_ref()))
    }

    async fn context(self) -> Result<Context, EtcdError> {
        self.0.await.map_err(|_| EtcdError::internal("the thread for the snapshot's checksum has ended"))
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[tokio::test]
    async fn a_checksum_covers_all_parts_in_their_order() {
        let parts = [100_001, 0, 1, 63, 4_096].map(|length: usize| vec![length as u8; length]);
        let mut checksum = Checksum::new();
        for part in &parts {
            checksum = checksum.append(part.clone().into()).await.unwrap();
        }
        assert_eq!(checksum.finish().await.unwrap().to_vec(), Sha256::digest(parts.concat()).to_vec());
    }
}
