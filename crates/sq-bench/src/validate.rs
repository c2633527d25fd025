//! CPU cost of record validation for each codec, on one thread.

use std::hint::black_box;
use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::batch::{Compression, recompress, validate_produced, validate_records};

use crate::batch::batch;
use crate::machine::load;
use crate::run::print;
use crate::stats::{float, median};
use crate::table::{Row, Table, Unit};
use crate::time::now;

const MAX_BYTES: usize = 128 << 20;
const PRODUCE_VERSION: i16 = 12;
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_millis(40);

pub(crate) fn run() -> Result<()> {
    use Compression::{Gzip, Lz4, Snappy, Zstd};
    let mut table = Table::new("Record validation per batch, beside the header and CRC checks");
    let mut rng = StdRng::seed_from_u64(1);
    for (count, bytes) in [(1, 100), (160, 100), (1_000, 1_000)] {
        let values: Vec<_> = (0..count).map(|_| text(&mut rng, bytes)).collect();
        let plain = batch(&values.iter().map(String::as_bytes).collect::<Vec<_>>())?;
        for codec in [Compression::None, Gzip, Snappy, Lz4, Zstd] {
            let batch = recompress(&plain, codec, MAX_BYTES)?;
            let header = micros(|| {
                Ok(validate_produced(
                    black_box(&batch),
                    MAX_BYTES,
                    PRODUCE_VERSION,
                )?)
            })?;
            let records = micros(|| Ok(validate_records(black_box(&batch), MAX_BYTES)?))?;
            let rate = float(plain.len() as u64) / records;
            table.push(
                Row::new(format!("{codec}, {count} x {bytes} B"))
                    .figure(records, Unit::Microseconds)
                    .beside(header, Unit::Microseconds)
                    .ratio(records / header)
                    .note(format!("{rate:.0} MB/s of uncompressed records")),
            );
        }
    }
    print(&table, &format!("load (one minute) {}", load()?))
}

/// A compressible value that resembles JSON events.
fn text(rng: &mut StdRng, bytes: usize) -> String {
    let event = || format!(r#"{{"user":{},"event":"click"}}"#, rng.random::<u32>());
    let mut text: String = std::iter::repeat_with(event).take(bytes / 25 + 1).collect();
    text.truncate(bytes);
    text
}

/// Median microseconds per call.
fn micros<T>(work: impl Fn() -> Result<T>) -> Result<f64> {
    let mut rounds = Vec::new();
    for _ in 0..ROUNDS {
        let (start, mut calls) = (now(), 0);
        while now() - start < ROUND {
            for _ in 0..16 {
                black_box(work()?);
                calls += 1;
            }
        }
        rounds.push((now() - start).as_secs_f64() * 1e6 / float(calls));
    }
    Ok(median(rounds))
}
