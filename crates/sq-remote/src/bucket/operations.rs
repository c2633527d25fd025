//! Operations of several requests, which work on any bucket and bypass the cache.

use std::ops::Range;

use bytes::Bytes;
use sq_macros::boxed;
use sq_meta::TierObject;
use sq_replication::Entry;

use super::{Bucket, Error};
use crate::object::{BLOCK_BYTES, Block, decode_index, index_bytes};

impl dyn Bucket {
    /// Checks that this process may list, write, read and delete. `nonce` names the test object.
    #[boxed]
    pub async fn check_access(&self, nonce: u64) -> Result<(), Error> {
        self.folders().await?;
        let key = format!("sq-config-check-{nonce:016x}");
        let mut upload = self.upload(&key);
        upload.write(Bytes::from_static(b"sq\n")).await?;
        upload.finish().await?;
        let read = self.get(&key, None).await;
        match self.delete(vec![key.clone()]).await {
            Ok(()) => {}
            Err(
                error @ Error::Kept {
                    is_protected: true, ..
                },
            ) => {
                tracing::warn!("the bucket protects new objects, so {key} is left behind: {error}");
            }
            Err(error) => return Err(Error::Failed(format!("{error} ({key} is left behind)"))),
        }
        read.map(drop)
    }

    /// Copies the first `bytes` of an object by downloading and uploading them.
    #[boxed]
    pub async fn stream_to(
        &self,
        from: &str,
        bytes: u64,
        target: &dyn Bucket,
        to: &str,
    ) -> Result<(), Error> {
        let mut upload = target.upload(to);
        for start in (0..bytes).step_by(BLOCK_BYTES) {
            let range = start..bytes.min(start + BLOCK_BYTES as u64);
            upload.write(self.get_exact(from, range).await?).await?;
        }
        upload.finish().await
    }

    /// The offsets of each block of an object.
    #[boxed]
    pub async fn block_offsets(
        &self,
        key: &str,
        object: &TierObject,
    ) -> Result<Vec<Range<u64>>, Error> {
        let blocks = self.blocks(key, object).await?.into_iter();
        Ok(blocks.map(|block| block.offsets).collect())
    }

    /// The verified entries of the block that holds `offset`.
    #[boxed]
    pub async fn read_block(
        &self,
        key: &str,
        object: &TierObject,
        offset: u64,
    ) -> Result<Vec<Entry>, Error> {
        let blocks = self.blocks(key, object).await?;
        let Some(block) = blocks.iter().find(|block| block.offsets.contains(&offset)) else {
            return Ok(Vec::new());
        };
        let bytes = self.get_exact(key, block.bytes.clone()).await?;
        block
            .verify(&bytes)
            .map_err(|damage| Error::damaged(key, damage))?;
        Ok(block.entries(bytes).collect())
    }

    async fn blocks(&self, key: &str, object: &TierObject) -> Result<Vec<Block>, Error> {
        let index = self.get_exact(key, index_bytes(object)).await?;
        decode_index(object, &index).map_err(|damage| Error::damaged(key, damage))
    }

    async fn get_exact(&self, key: &str, range: Range<u64>) -> Result<Bytes, Error> {
        let bytes = self.get(key, Some(range.clone())).await?;
        if bytes.len() as u64 != range.end - range.start {
            return Err(Error::damaged(key, "it is truncated"));
        }
        Ok(bytes)
    }
}
