//! Encodes a small, finished log in one piece, which spares most of the syncs of a writer.

use std::path::PathBuf;

use bytes::{Bytes, BytesMut};

use super::config::WalConfig;
use super::format::index::Index;
use super::manifest::{MANIFEST_NAME, ManifestContent, ManifestEntry, Seal};
use super::segment::{Extent, SEGMENT_HEADER_LEN, SegmentHeader, SegmentName};
use super::writer::batch::Batch;
use crate::error::{Error, Result};
use crate::frame::{FRAME_HEADER_LEN, FrameHeader, FrameKind};
use crate::topic::TopicName;

/// The names and contents of the files of partition 0 of `topic`, with `batches` in one sealed
/// segment. The first reader builds the index.
///
/// The files claim that every batch is committed, so they must be durable before the log is opened.
///
/// # Errors
/// There is no batch, or one is empty or too large.
#[doc(hidden)]
pub fn encode_sealed_log(
    config: &WalConfig,
    topic: &TopicName,
    batches: Vec<Batch>,
    now_ms: u64,
) -> Result<[(PathBuf, Bytes); 2]> {
    if batches.is_empty() || batches.iter().any(|batch| batch.record_count == 0) {
        return Err(Error::EmptyBatch);
    }
    let frames_len: usize = batches.iter().map(Batch::frame_len).sum();
    let mut file = BytesMut::with_capacity(SEGMENT_HEADER_LEN + frames_len + FRAME_HEADER_LEN);
    file.extend_from_slice(&SegmentHeader::new(topic, 0).encode());
    let (id, mut index, mut end_offset) = (config.segment_ids.draw(), Index::default(), 0);
    let marker = Batch {
        payload: Vec::new(),
        record_count: 0,
        max_timestamp_ms: -1,
        leader_epoch: 0,
    };
    for batch in batches.into_iter().chain([marker]) {
        let header = FrameHeader {
            segment_id: id,
            base_offset: end_offset,
            committed_before: end_offset,
            max_timestamp_ms: batch.max_timestamp_ms,
            append_time_ms: now_ms,
            record_count: batch.record_count,
            leader_epoch: batch.leader_epoch,
            ordinal: 0,
            kind: if batch.record_count == 0 {
                FrameKind::Mark
            } else {
                FrameKind::Batch
            },
        };
        index.note(file.len() as u64, &header, false);
        let (bytes, limit) = (batch.frame_len(), config.max_frame_bytes);
        if bytes > limit || header.encode_whole(&batch.payload, &mut file).is_err() {
            return Err(Error::TooLarge { bytes, limit });
        }
        end_offset = header.end_offset();
    }
    let (name, bytes) = (
        SegmentName {
            base_offset: 0,
            id: None,
        },
        file.len() as u64,
    );
    let seal = Seal {
        times: index.times(),
        ..Seal::from(Extent { end_offset, bytes })
    };
    let manifest = ManifestContent {
        entries: vec![ManifestEntry {
            id,
            ordinal: 0,
            name,
            seal: Some(seal),
            closed_at: None,
        }],
        ..ManifestContent::default()
    };
    Ok([
        (name.file_name().into(), file.freeze()),
        (MANIFEST_NAME.into(), manifest.encode()),
    ])
}
