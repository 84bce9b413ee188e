//! The SHA-256 that ends a snapshot. It costs more than all else that is done with a byte, so it is
//! computed on another thread, while the worker sends that byte and serves other callers.
//!
//! On processors without SHA instructions, the TLS library's assembly is about twice as fast as the
//! `sha2` crate.

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use synod_link::host;
use tokio::task::JoinError;

use crate::error::EtcdError;

/// The checksum of the parts so far. The last of them may still be in work.
pub(super) struct Checksum(BoxFuture<'static, Result<Context, JoinError>>);

impl Checksum {
    pub(super) fn new() -> Checksum {
        Checksum(ready(Ok(Context::new(&SHA256))).boxed())
    }

    /// Waits for the part before, and begins with this one. So it holds only one part (I14).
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
