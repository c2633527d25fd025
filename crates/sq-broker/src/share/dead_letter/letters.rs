//! Builds a batch of dead letters, with Kafka's headers.

use bytes::Bytes;
use sq_coordinator::share::GivenUp;
use sq_partition::StoredBatch;
use sq_protocol::batch::{BatchBuilder, Compression, HEADER_LEN, Record, recompress, records};

/// A batch is larger only if it has a single dead letter.
pub(super) const BATCH_BYTES: usize = 256 << 10;

/// What a record's offset delta and length may add when it is not the first of its batch.
const DELTA_BYTES: usize = 4;

const TOPIC_HEADER: &str = "__dlq.errors.topic";

/// sq's own header, in the dead letter of a dead letter: the topics before the one in [`TOPIC_HEADER`].
const PATH_HEADER: &str = "__sq.dlq.path";

type Headers = Vec<(Bytes, Option<Bytes>)>;

/// What the dead letters of one partition have in common.
pub(super) struct Form {
    pub(super) group_id: String,
    pub(super) source: (String, i32),
    pub(super) target: String,
    pub(super) copies: bool,
    /// Whether the source is a dead-letter topic too.
    pub(super) is_chained: bool,
    pub(super) needs_key: bool,
    pub(super) codec: Compression,
    pub(super) max_batch_bytes: usize,
    pub(super) max_decompressed_bytes: usize,
    pub(super) now_ms: i64,
}

pub(super) struct Letters {
    pub(super) batch: Option<Bytes>,
    /// The number of records that are finished once the batch is stored.
    pub(super) records: usize,
    /// The first record that was too large to copy.
    pub(super) first_oversized: Option<u64>,
}

impl Form {
    pub(super) fn needs_records(&self) -> bool {
        self.copies || self.is_chained
    }

    /// Builds the dead letters of as many of the first records of `due` as fit, which is at least one.
    pub(super) fn fill(
        &self,
        due: &[(u64, GivenUp)],
        batches: &[StoredBatch],
    ) -> Result<Letters, String> {
        let has_due = |batch: &&StoredBatch| {
            let next = due.get(due.partition_point(|(offset, _)| *offset < batch.base_offset));
            !batch.is_empty() && next.is_some_and(|(offset, _)| *offset < batch.end_offset)
        };
        // A record that is too large to decompress is not copied.
        let decoded = batches.iter().filter(has_due);
        let decoded = decoded
            .filter_map(|batch| records(&batch.to_bytes(), self.max_decompressed_bytes).ok());
        let mut originals = decoded.flatten().flatten().peekable();
        let (mut batch, mut count, mut first_oversized) = (BatchBuilder::new(), 0, None);
        for &(offset, why) in due {
            while originals
                .next_if(|record| record.offset < offset.cast_signed())
                .is_some()
            {}
            let original = originals.next_if(|record| record.offset == offset.cast_signed());
            let original = original.unwrap_or_default();
            if let Some(headers) = self.headers(offset, why, &original) {
                let copy = self
                    .copies
                    .then_some(&original)
                    .filter(|copy| self.size_bytes(Some(copy), &headers) <= self.max_batch_bytes);
                let bytes = self.size_bytes(copy, &headers);
                let is_full = batch.size_bytes() + bytes - HEADER_LEN + DELTA_BYTES
                    > self.max_batch_bytes.min(BATCH_BYTES);
                match self.check(offset, copy, bytes) {
                    Ok(()) if batch.is_empty() || !is_full => self.push(&mut batch, copy, &headers),
                    Err(cause) if count == 0 => return Err(cause),
                    _ => break,
                }
                first_oversized =
                    first_oversized.or((self.copies && copy.is_none()).then_some(offset));
            }
            count += 1;
        }
        Ok(Letters {
            batch: (!batch.is_empty()).then(|| self.compress(batch.finish())),
            records: count,
            first_oversized,
        })
    }

    fn check(&self, offset: u64, copy: Option<&Record>, bytes: usize) -> Result<(), String> {
        let target = &self.target;
        if bytes > self.max_batch_bytes {
            return Err(format!(
                "a dead letter needs {bytes} bytes; raise max.message.bytes of topic {target}"
            ));
        }
        if self.needs_key && copy.is_none_or(|record| record.key.is_none()) {
            return Err(format!(
                "topic {target} is compacted, and the dead letter of offset {offset} has no key; set its cleanup.policy to delete"
            ));
        }
        Ok(())
    }

    fn push(&self, batch: &mut BatchBuilder, copy: Option<&Record>, headers: &Headers) {
        let (key, value) = copy.map_or((None, None), |record| {
            (record.key.as_deref(), record.value.as_deref())
        });
        batch.push(self.now_ms, key, value, headers);
    }

    /// The size of a batch with only this dead letter. Exact unless it is far too large.
    fn size_bytes(&self, copy: Option<&Record>, headers: &Headers) -> usize {
        let fields = copy
            .into_iter()
            .flat_map(|record| [&record.key, &record.value]);
        let copied_bytes: usize = fields.flatten().map(Bytes::len).sum();
        if copied_bytes > self.max_batch_bytes {
            return copied_bytes;
        }
        let mut alone = BatchBuilder::new();
        self.push(&mut alone, copy, headers);
        alone.size_bytes()
    }

    /// Compression can make a batch larger than the topic allows.
    fn compress(&self, batch: Bytes) -> Bytes {
        let compressed = recompress(&batch, self.codec, usize::MAX).ok();
        compressed
            .filter(|compressed| compressed.len() <= self.max_batch_bytes)
            .unwrap_or(batch)
    }

    /// `None` if the record has been in the target already. A dead letter could then go round for ever.
    fn headers(&self, offset: u64, why: GivenUp, original: &Record) -> Option<Headers> {
        let (topic, partition) = &self.source;
        let earlier = [PATH_HEADER, TOPIC_HEADER]
            .into_iter()
            .filter(|_| self.is_chained)
            .filter_map(|name| {
                let (_, value) = original.headers.iter().rfind(|(key, _)| key == name)?;
                // A producer may have written any value.
                str::from_utf8(value.as_deref()?)
                    .ok()
                    .filter(|text| text.len() <= 4_096)
            });
        let path = earlier.collect::<Vec<_>>().join(",");
        if *topic == self.target || path.split(',').any(|name| name == self.target) {
            return None;
        }
        let message = if why.is_rejected {
            "Offset rejected by client."
        } else {
            "Offset delivery count exceeded the threshold."
        };
        let headers = [
            (TOPIC_HEADER, topic.clone()),
            ("__dlq.errors.partition", partition.to_string()),
            ("__dlq.errors.offset", offset.to_string()),
            ("__dlq.errors.group", self.group_id.clone()),
            ("__dlq.errors.delivery.count", why.deliveries.to_string()),
            ("__dlq.errors.message", message.to_owned()),
        ];
        let own = (!path.is_empty()).then_some((PATH_HEADER, path));
        let all = headers.into_iter().chain(own);
        Some(
            all.map(|(key, value)| (key.into(), Some(value.into())))
                .collect(),
        )
    }
}

#[test]
fn a_record_enters_each_dead_letter_topic_once() {
    let forward = |record: &Record, source: &str, target: &str| {
        let form = Form {
            group_id: "g".into(),
            source: (source.into(), 0),
            target: target.into(),
            copies: false,
            is_chained: source.starts_with("dlq."),
            needs_key: false,
            codec: Compression::None,
            max_batch_bytes: 1_000,
            max_decompressed_bytes: 1_000,
            now_ms: 0,
        };
        let letter = Record {
            headers: form.headers(
                0,
                GivenUp {
                    deliveries: 1,
                    is_rejected: true,
                },
                record,
            )?,
            ..Record::default()
        };
        Some(letter)
    };
    let a = forward(&Record::default(), "jobs", "dlq.a").unwrap();
    let b = forward(&a, "dlq.a", "dlq.b").unwrap();
    let c = forward(&b, "dlq.b", "dlq.c").unwrap();
    assert_eq!(
        (a.headers.len(), c.headers[6].1.as_deref()),
        (6, Some(&b"jobs,dlq.a"[..]))
    );
    let targets = ["dlq.a", "dlq.b", "dlq.c", "dlq.d"];
    assert_eq!(
        targets.map(|target| forward(&c, "dlq.c", target).is_some()),
        [false, false, false, true]
    );
}
