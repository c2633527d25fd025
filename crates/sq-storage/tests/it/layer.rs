//! Test application state that records every frame.

use std::sync::{Arc, Mutex};

use bytes::{Buf, BufMut, Bytes};
use sq_storage::{RecoveryVisitor, StateSnapshot, StoredFrame};

use crate::oracle::Oracle;
use crate::support::{Reader, Writer};

/// A frame's base offset, end offset and payload checksum.
pub(crate) type Known = (u64, u64, u32);

#[derive(Clone, Debug, Default)]
pub(crate) struct Layer {
    /// The known frames, oldest first.
    pub(crate) frames: Vec<Known>,
    /// The end offset of the last record applied.
    pub(crate) end: u64,
    /// The snapshot it was restored from, and the number of frames in that.
    pub(crate) began: Option<(StateSnapshot, usize)>,
    /// How many snapshots to reject.
    pub(crate) refuses: usize,
}

fn known(frame: &StoredFrame) -> Known {
    let crc = crc32fast::hash(&frame.payload.to_bytes());
    (frame.base_offset, frame.end_offset(), crc)
}

fn decode(mut content: Bytes) -> Vec<Known> {
    let mut frames = Vec::new();
    while content.has_remaining() {
        frames.push((content.get_u64(), content.get_u64(), content.get_u32()));
    }
    frames
}

impl RecoveryVisitor for Layer {
    fn begin(&mut self, sidecar: Option<&StateSnapshot>) -> Option<u64> {
        if sidecar.is_some() && self.refuses > 0 {
            self.refuses -= 1;
            // A rejected restore may leave partial state.
            self.frames = vec![(0, u64::MAX, 0)];
            return None;
        }
        self.frames.clear();
        self.end = 0;
        self.began = None;
        if let Some(sidecar) = sidecar {
            self.frames = decode(sidecar.content.clone());
            self.end = sidecar.end_offset;
            self.began = Some((sidecar.clone(), self.frames.len()));
        }
        Some(self.end)
    }

    fn frame(&mut self, frame: &StoredFrame) {
        assert!(frame.record_count > 0, "a mark is none of its business");
        assert!(frame.base_offset >= self.end, "a frame is shown once");
        self.frames.push(known(frame));
        self.end = frame.end_offset();
    }

    fn sidecar(&mut self, end_offset: u64) -> Option<Bytes> {
        if self.end != end_offset {
            return None;
        }
        let mut content = Vec::new();
        for (base, end, crc) in &self.frames {
            content.put_u64(*base);
            content.put_u64(*end);
            content.put_u32(*crc);
        }
        Some(content.into())
    }
}

impl Layer {
    /// The frames that were replayed rather than restored.
    pub(crate) fn shown(&self) -> &[Known] {
        let from_sidecar = self.began.as_ref().map_or(0, |(_, frames)| *frames);
        &self.frames[from_sidecar..]
    }

    /// Checks that the recovered state matches the log exactly.
    pub(crate) async fn check(&self, reader: &Reader) {
        let start = reader.start_offset();
        let mut next = start;
        let mut held = Vec::new();
        while next < reader.end_offset() {
            for frame in reader.read(next, 1 << 20).await.unwrap() {
                next = frame.end_offset();
                held.push(known(&frame));
            }
        }
        let of_log = |frames: &[Known]| -> Vec<Known> {
            let frames = frames.iter().filter(|(_, end, _)| *end > start);
            frames.copied().collect()
        };
        assert_eq!(of_log(&self.frames), held);
        assert_eq!(
            of_log(self.shown()),
            self.shown(),
            "what is gone is not shown"
        );
        if let Some((sidecar, _)) = &self.began {
            assert!(sidecar.end_offset <= reader.end_offset());
        }
    }

    /// Applies the appends and removals since the last call.
    pub(crate) fn follow(&mut self, oracle: &Oracle) {
        while self
            .frames
            .last()
            .is_some_and(|(_, end, _)| *end > oracle.end())
        {
            self.frames.pop();
        }
        let end = self.frames.last().map_or(0, |(_, end, _)| *end);
        self.frames.extend(oracle.frames_from(end));
        self.end = oracle.end();
    }
}

/// Application state shared with a writer.
pub(crate) type SharedLayer = Arc<Mutex<Layer>>;

/// Makes `layer` the source of the log's snapshots.
pub(crate) fn attach(layer: Layer, log: &mut Writer) -> SharedLayer {
    let shared = Arc::new(Mutex::new(layer));
    let source = Arc::clone(&shared);
    log.set_snapshot_source(move |end| source.lock().unwrap().sidecar(end));
    shared
}
