//! Streaming decompression and compression for Kafka's codecs.

use std::io::{self, BufReader, Cursor, Read, Write};

use bytes::{Buf, BufMut, Bytes};
use parking_lot::Mutex;
use zstd::zstd_safe::{DCtx, DParameter, InBuffer, OutBuffer, ResetDirective, get_error_name};

use super::record::RecordError;

/// A stream of decompressed bytes.
pub(super) type Decoder = BufReader<Box<dyn Read + Send>>;

/// How a batch's records are compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    /// Uncompressed.
    None,
    /// gzip.
    Gzip,
    /// Snappy, raw or in the framing of its Java library.
    Snappy,
    /// An LZ4 frame.
    Lz4,
    /// Zstandard.
    Zstd,
}

impl std::fmt::Display for Compression {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        })
    }
}

/// The magic of snappy-java streams. Two version numbers follow.
const SNAPPY_FRAMING: &[u8] = b"\x82SNAPPY\0";

/// Bytes of those two numbers.
const SNAPPY_VERSIONS: usize = 8;

/// The most that Snappy can expand its input: its densest element is three bytes for 64.
const SNAPPY_EXPANSION: usize = 22;

/// Bounds of the zstd window limit, as powers of two: enough for level 19 and for any level.
const ZSTD_WINDOW_LOG: (u32, u32) = (23, 27);

/// The largest context that is used again. That of the default level has a window of 2 MiB.
const ZSTD_POOLED_BYTES: usize = 3 << 20;

static ZSTD_CONTEXTS: Mutex<Vec<DCtx<'static>>> = Mutex::new(Vec::new());
/// At the default level, each has at most 1.3 MiB.
static ZSTD_COMPRESSORS: Mutex<Vec<zstd::bulk::Compressor<'static>>> = Mutex::new(Vec::new());

/// Uncompressed bytes per Snappy block, as in the Java library.
const SNAPPY_BLOCK_BYTES: usize = 32 << 10;

const LZ4_MAGIC: &[u8] = b"\x04\x22\x4d\x18";
const LZ4_INDEPENDENT_BLOCKS: u8 = 0x20;

impl Compression {
    /// The attributes' bits that name the codec.
    pub const BITS: i16 = 0x07;

    /// The codec in a batch's attributes, or `None` if it is unknown.
    pub fn from_bits(attributes: i16) -> Option<Self> {
        match attributes & Self::BITS {
            0 => Some(Self::None),
            1 => Some(Self::Gzip),
            2 => Some(Self::Snappy),
            3 => Some(Self::Lz4),
            4 => Some(Self::Zstd),
            _ => None,
        }
    }

    /// Fails if the result has more than `max` bytes.
    pub(super) fn decompress(self, records: Bytes, max: usize) -> Result<Bytes, RecordError> {
        if self == Self::None {
            return Ok(records);
        }
        let (mut plain, decoder) = (Vec::new(), self.decoder(records, max, usize::MAX)?);
        if decoder
            .take((max as u64).saturating_add(1))
            .read_to_end(&mut plain)?
            > max
        {
            return Err(RecordError::TooLarge { max });
        }
        Ok(plain.into())
    }

    /// Opens a stream over compressed `records`. `max_block_bytes` limits a Snappy block, which is
    /// decompressed whole, and `max_window_bytes` the zstd window, within [`ZSTD_WINDOW_LOG`].
    pub(super) fn decoder(
        self,
        records: Bytes,
        max_block_bytes: usize,
        max_window_bytes: usize,
    ) -> io::Result<Decoder> {
        Ok(BufReader::with_capacity(
            self.buffer_bytes(&records),
            match self {
                Self::None => Box::new(records.reader()),
                Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(records.reader())),
                Self::Snappy if records.starts_with(SNAPPY_FRAMING) => Box::new(SnappyBlocks {
                    rest: records,
                    block: Bytes::new(),
                    max: max_block_bytes,
                }),
                Self::Snappy => Box::new(Cursor::new(snappy_block(&records, max_block_bytes)?)),
                Self::Lz4 => Box::new(Lz4Frame(Some(lz4_flex::frame::FrameDecoder::new(
                    Lz4Input(records),
                )))),
                Self::Zstd => {
                    let (min, max) = ZSTD_WINDOW_LOG;
                    let window_log = max_window_bytes.max(1).ilog2().clamp(min, max);
                    Box::new(ZstdFrames::new(records, window_log)?)
                }
            },
        ))
    }

    /// Like [`Self::decoder`], but rejects streams that Java or librdkafka consumers cannot read.
    pub(super) fn strict_decoder(
        self,
        records: Bytes,
        max_block_bytes: usize,
        max_window_bytes: usize,
    ) -> io::Result<Decoder> {
        match self {
            Self::Gzip => {
                let capacity = self.buffer_bytes(&records);
                let member = GzipMember(flate2::bufread::GzDecoder::new(records.reader()));
                return Ok(BufReader::with_capacity(capacity, Box::new(member)));
            }
            Self::Snappy => check_snappy_framing(&records)?,
            Self::Lz4 => {
                let flags = records.strip_prefix(LZ4_MAGIC).and_then(<[u8]>::first);
                if flags.is_none_or(|flags| flags & LZ4_INDEPENDENT_BLOCKS == 0) {
                    return Err(invalid("expected an LZ4 frame with independent blocks"));
                }
            }
            Self::None | Self::Zstd => {}
        }
        self.decoder(records, max_block_bytes, max_window_bytes)
    }

    /// A stream is fastest if a whole batch fits its output. The others copy from blocks of their own, best within the CPU's cache.
    fn buffer_bytes(self, compressed: &[u8]) -> usize {
        let most = match self {
            Self::Gzip | Self::Zstd => 128 << 10,
            Self::None | Self::Snappy | Self::Lz4 => 8 << 10,
        };
        compressed.len().saturating_mul(6).clamp(1 << 10, most)
    }

    /// Compresses with the framing and default level of the Java producer.
    pub(super) fn compress(self, plain: Bytes) -> io::Result<Bytes> {
        Ok(Bytes::from(match self {
            Self::None => return Ok(plain),
            Self::Gzip => {
                let level = flate2::Compression::default();
                let mut encoder = flate2::write::GzEncoder::new(Vec::new(), level);
                encoder.write_all(&plain)?;
                encoder.finish()?
            }
            Self::Snappy => {
                let mut out = [SNAPPY_FRAMING, &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
                let mut encoder = snap::raw::Encoder::new();
                for chunk in plain.chunks(SNAPPY_BLOCK_BYTES) {
                    let block = encoder.compress_vec(chunk)?;
                    out.put_uint(block.len() as u64, 4);
                    out.put_slice(&block);
                }
                out
            }
            Self::Lz4 => {
                use lz4_flex::frame::{BlockSize, FrameEncoder, FrameInfo};
                let info = FrameInfo::new().block_size(BlockSize::Max64KB);
                let mut encoder = FrameEncoder::with_frame_info(info, Vec::new());
                encoder.write_all(&plain)?;
                encoder.finish()?
            }
            Self::Zstd => {
                let pooled = ZSTD_COMPRESSORS.lock().pop();
                let mut compressor = pooled.unwrap_or_default();
                let compressed = compressor.compress(&plain)?;
                let mut pool = ZSTD_COMPRESSORS.lock();
                if pool.len() < super::decoding::MAX_JOBS {
                    pool.push(compressor);
                }
                compressed
            }
        }))
    }
}

/// Zstandard frames, read with a context of the pool. A new one costs several times as much as a small batch.
struct ZstdFrames {
    /// Taken only when this is dropped.
    context: Option<DCtx<'static>>,
    rest: Bytes,
    is_in_frame: bool,
}

impl ZstdFrames {
    fn new(rest: Bytes, window_log: u32) -> io::Result<Self> {
        let pooled = ZSTD_CONTEXTS.lock().pop();
        let mut context = pooled.unwrap_or_default();
        (context.reset(ResetDirective::SessionOnly))
            .and_then(|_| context.set_parameter(DParameter::WindowLogMax(window_log)))
            .map_err(|code| invalid(get_error_name(code)))?;
        Ok(Self {
            context: Some(context),
            rest,
            is_in_frame: true,
        })
    }
}

impl Read for ZstdFrames {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut out = OutBuffer::around(out);
        while let Some(context) = &mut self.context
            && (out.pos() == 0 && out.capacity() > 0)
            && (self.is_in_frame || !self.rest.is_empty())
        {
            let mut input = InBuffer::around(&self.rest);
            let wanted = context.decompress_stream(&mut out, &mut input);
            self.is_in_frame = wanted.map_err(|code| invalid(get_error_name(code)))? > 0;
            let used = input.pos();
            self.rest.advance(used);
            if self.is_in_frame && used + out.pos() == 0 {
                return Err(invalid("truncated zstd frame"));
            }
        }
        Ok(out.pos())
    }
}

impl Drop for ZstdFrames {
    fn drop(&mut self) {
        let mut pool = ZSTD_CONTEXTS.lock();
        let is_kept = |context: &mut DCtx<'_>| {
            pool.len() < super::decoding::MAX_JOBS && context.sizeof() <= ZSTD_POOLED_BYTES
        };
        let kept = self.context.take_if(is_kept);
        pool.extend(kept);
    }
}

/// Exactly one gzip member, because librdkafka silently skips the records of any others.
struct GzipMember(flate2::bufread::GzDecoder<bytes::buf::Reader<Bytes>>);

impl Read for GzipMember {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(out)?;
        if read == 0 && !out.is_empty() && !self.0.get_ref().get_ref().is_empty() {
            return Err(invalid("data after the first gzip member"));
        }
        Ok(read)
    }
}

/// snappy-java refuses versions below 1, and librdkafka fails on a second stream header.
fn check_snappy_framing(records: &[u8]) -> io::Result<()> {
    let Some(mut rest) = records.strip_prefix(SNAPPY_FRAMING) else {
        return Ok(());
    };
    let (version, _compatible_version) = (rest.try_get_i32()?, rest.try_get_i32()?);
    if version < 1 {
        return Err(invalid("unsupported snappy stream version"));
    }
    while let Ok(length) = rest.try_get_u32() {
        let next = rest.get(length as usize..);
        rest = next.ok_or_else(|| invalid("truncated snappy block or second snappy stream"))?;
    }
    Ok(())
}

/// Exactly one LZ4 frame; `None` after its end.
struct Lz4Frame(Option<lz4_flex::frame::FrameDecoder<Lz4Input>>);

impl Read for Lz4Frame {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.0.as_mut().map_or(Ok(0), |frame| frame.read(out))?;
        match self.0.take_if(|_| read == 0 && !out.is_empty()) {
            Some(ended) if !ended.get_ref().0.is_empty() => {
                Err(invalid("data after the LZ4 frame"))
            }
            _ => Ok(read),
        }
    }
}

/// Fails at the end of input, because `lz4_flex` accepts a frame without an end mark and consumers
/// do not.
struct Lz4Input(Bytes);

impl Read for Lz4Input {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.0.is_empty() {
            return Err(invalid("truncated LZ4 frame"));
        }
        (&mut self.0).reader().read(out)
    }
}

/// The length-prefixed blocks of a snappy-java stream.
struct SnappyBlocks {
    rest: Bytes,
    block: Bytes,
    max: usize,
}

impl Read for SnappyBlocks {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.block.is_empty() && !self.rest.is_empty() {
            // Each concatenated stream has its own header.
            if self.rest.starts_with(SNAPPY_FRAMING) {
                let begin = SNAPPY_FRAMING.len() + SNAPPY_VERSIONS;
                if begin > self.rest.len() {
                    return Err(invalid("truncated snappy header"));
                }
                self.rest.advance(begin);
                continue;
            }
            let length = self
                .rest
                .try_get_i32()
                .map_err(|_| invalid("truncated snappy block"))?;
            let length = usize::try_from(length)
                .ok()
                .filter(|length| *length <= self.rest.len());
            let length = length.ok_or_else(|| invalid("truncated snappy block"))?;
            self.block = snappy_block(&self.rest.split_to(length), self.max)?.into();
        }
        let take = self.block.len().min(out.len());
        if let Some(out) = out.get_mut(..take) {
            self.block.copy_to_slice(out);
        }
        Ok(take)
    }
}

fn snappy_block(block: &[u8], max: usize) -> io::Result<Vec<u8>> {
    let length = snap::raw::decompress_len(block).map_err(io::Error::other)?;
    if length > SNAPPY_EXPANSION.saturating_mul(block.len()) {
        return Err(invalid("snappy block declares an impossible length"));
    }
    if length > max {
        return Err(io::Error::other(RecordError::TooLarge { max }));
    }
    snap::raw::Decoder::new()
        .decompress_vec(block)
        .map_err(io::Error::other)
}

fn invalid(reason: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pooled_zstd_compressor_stays_small_after_a_large_batch() {
        // Another test may hold the compressor for a moment.
        let pooled_bytes = (0..10).find_map(|_| {
            Compression::Zstd.compress(vec![1; 8 << 20].into()).unwrap();
            let mut pool = ZSTD_COMPRESSORS.lock();
            pool.iter_mut().map(|c| c.context_mut().sizeof()).max()
        });
        assert!(pooled_bytes.unwrap() < (13 << 20) / 10);
    }

    #[test]
    fn a_zstd_context_reads_the_next_stream_after_any_other() {
        let read = |stream: &[u8]| {
            let decoder = Compression::Zstd.decoder(Bytes::copy_from_slice(stream), 0, 0);
            decoder.and_then(io::read_to_string).ok()
        };
        let text = "abc".repeat(100_000);
        let whole = Compression::Zstd.compress(text.clone().into()).unwrap();
        for cut in 0..whole.len() {
            assert_eq!(read(&whole[..cut]), None, "{cut}");
            assert_eq!(
                read(&[&whole[..], &whole[..cut]].concat()).is_some(),
                cut == 0
            );
            assert_eq!(read(&whole.repeat(2)), Some(text.repeat(2)));
        }
    }

    #[test]
    fn streams_that_some_consumers_cannot_read_are_refused() {
        let read = |codec: Compression, stream: &[u8]| {
            let decoder = codec.strict_decoder(Bytes::copy_from_slice(stream), 1024, 1024);
            decoder.and_then(io::read_to_string).ok()
        };
        for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4] {
            let stream = codec.compress("a".into()).unwrap();
            assert_eq!(read(codec, &stream).as_deref(), Some("a"), "{codec}");
            assert_eq!(read(codec, &stream.repeat(2)), None, "{codec}");
        }
        let mut version_0 = Compression::Snappy.compress("a".into()).unwrap().to_vec();
        version_0[SNAPPY_FRAMING.len() + 3] = 0;
        assert_eq!(read(Compression::Snappy, &version_0), None);
    }
}
