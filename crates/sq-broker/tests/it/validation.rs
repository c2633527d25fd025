//! Record validation, log append time and topic compression, over the wire.

use bytes::Bytes;
use kafka_protocol::records::RecordBatchDecoder;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_protocol::ResponseError;
use sq_protocol::batch::{self, BatchBuilder, BatchHeader, Compression, recompress};
use sq_sim::{Clock, SystemClock};

use crate::support::{
    Batch, Client, FETCH, LIST_OFFSETS, TestBroker, block_on, fetch, forged, produce, values,
};

const MAX: usize = 64 << 20;
const CODECS: [(&str, Compression); 5] = [
    ("uncompressed", Compression::None),
    ("gzip", Compression::Gzip),
    ("snappy", Compression::Snappy),
    ("lz4", Compression::Lz4),
    ("zstd", Compression::Zstd),
];

/// `batch` with other bytes after its header, and a correct length and checksum.
fn with_body(batch: &Bytes, body: &[u8]) -> Bytes {
    let length = i32::try_from(49 + body.len()).unwrap();
    forged(
        &[&batch[..61], body].concat().into(),
        8,
        &length.to_be_bytes(),
    )
}

async fn stored(client: &mut Client, topic: &str, offset: i64) -> Bytes {
    let response = client.call(FETCH, &fetch(topic, 0, offset)).await;
    let records = response.responses[0].partitions[0].records.clone();
    batch::split(records.unwrap()).next().unwrap()
}

#[test]
fn malformed_records_are_rejected_under_every_codec() {
    // Varints are zigzag: 1 is -1, 2 is 1, and so on.
    let valid = [12, 0, 0, 0, 1, 1, 0];
    let cases: &[(usize, &[u8], &str)] = &[
        (1, &[], "ends before"),
        (2, &valid, "ends before"),
        (1, &[valid, valid].concat(), "data remains"),
        (2, &[valid, valid].concat(), "not consecutive"),
        (1, &[12, 0, 0, 2, 1, 1, 0], "outside the batch"),
        (1, &[1, 0, 0, 0, 1, 1, 0], "negative record length"),
        (1, &[10, 0, 0, 0, 1, 1, 0], "fields exceed"),
        (1, &[14, 0, 0, 0, 1, 1, 0, 0], "exceeds its fields"),
        (1, &[12, 0, 0, 0, 3, 1, 0], "negative field length"),
        (1, &[12, 0, 0, 0, 1, 100, 0], "fields exceed"),
        (1, &[12, 0, 0, 0, 1, 1, 1], "negative header count"),
        (1, &[12, 0, 0, 0, 1, 1, 100], "fields exceed"),
        (1, &[16, 0, 0, 0, 1, 1, 2, 1, 1], "null header key"),
        (1, &[140, 128, 128, 128, 128, 0, 0, 0, 0, 1, 1, 0], "varint"),
    ];
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client_with("t").await;
        for (count, body, reason) in cases {
            let plain = with_body(&Batch::of(*count).bytes(), body);
            for (_, codec) in CODECS {
                let response = client
                    .produce("t", recompress(&plain, codec, MAX).unwrap())
                    .await;
                assert_eq!(
                    response.error_code,
                    ResponseError::InvalidRecord.code(),
                    "{codec} {reason}"
                );
                let message = response.error_message.unwrap();
                assert!(message.contains(reason), "{codec}: {message}");
            }
        }
        let short = with_body(&Batch::of(2).bytes(), &valid);
        for version in 3..=12 {
            let response = client
                .call(version, &produce("t", 0, -1, short.clone()))
                .await;
            let errors = &response.responses[0].partition_responses[0].record_errors;
            assert_eq!(
                errors.first().map(|e| e.batch_index),
                (version >= 8).then_some(1)
            );
        }
        assert_eq!(
            client
                .append("t", with_body(&Batch::of(1).bytes(), &valid))
                .await,
            0
        );
        broker.stop().await;
    });
}

#[test]
fn truncated_and_padded_streams_are_rejected() {
    for (_, codec) in CODECS {
        let batch = recompress(&Batch::of(3).bytes(), codec, MAX).unwrap();
        let check = |body: &[u8]| batch::verify(&with_body(&batch, body), MAX);
        let body = &batch[61..];
        assert!(check(body).is_ok(), "{codec}");
        assert!(check(&[body, &[0]].concat()).is_err(), "{codec}");
        assert!(check(&[body, body].concat()).is_err(), "{codec}");
        for length in 0..body.len() {
            assert!(check(&body[..length]).is_err(), "{codec} cut to {length}");
        }
    }
}

#[test]
fn built_batches_match_an_independent_decoder() {
    let mut rng = StdRng::seed_from_u64(1);
    for (_, codec) in CODECS.repeat(8) {
        let (mut builder, mut sent) = (BatchBuilder::new(), Vec::new());
        for offset in 0..rng.random_range(1..20_i64) {
            let [key, value, header] = [20, 9_000, 200].map(|max| {
                let bytes = Bytes::from(vec![rng.random::<u8>(); rng.random_range(0..max)]);
                rng.random_bool(0.8).then_some(bytes)
            });
            let timestamp = rng.random_range(0..1_i64 << 30);
            let headers = [(Bytes::from("h"), header.clone())];
            builder.push(timestamp, key.as_deref(), value.as_deref(), &headers);
            sent.push((offset, timestamp, key, value, header));
        }
        let mut plain = builder.finish();
        let bytes = recompress(&plain, codec, MAX).unwrap();
        let summary = batch::verify(&bytes, MAX).unwrap();
        assert_eq!(Some(summary.min_timestamp), sent.iter().map(|r| r.1).min());
        assert_eq!(Some(summary.max_timestamp), sent.iter().map(|r| r.1).max());
        let ours = batch::records(&bytes, MAX).unwrap().map(Result::unwrap);
        let ours = ours.map(|r| {
            (
                r.offset,
                r.timestamp,
                r.key,
                r.value,
                r.headers[0].1.clone(),
            )
        });
        assert_eq!(ours.collect::<Vec<_>>(), sent);
        let theirs = RecordBatchDecoder::decode(&mut plain)
            .unwrap()
            .records
            .into_iter();
        let theirs = theirs.map(|r| (r.offset, r.timestamp, r.key, r.value, r.headers[0].clone()));
        assert_eq!(theirs.collect::<Vec<_>>(), sent);
    }
}

#[test]
fn a_highly_compressed_batch_is_streamed_and_accepted() {
    block_on(async {
        let broker = TestBroker::with(|c| c.limits.max_decompressed_bytes = 64 << 10).await;
        let mut client = broker.client_with("t").await;
        for (_, codec) in &CODECS[1..] {
            let batch = recompress(&Batch::of(2).sized(500_000).bytes(), *codec, MAX).unwrap();
            let (_, used) = crate::alloc::measure(|| batch::verify(&batch, MAX).unwrap());
            assert!(used.peak < 400_000, "{codec}: {used:?}");
            client.append("t", batch).await;
        }
        assert_eq!(
            client.list_offsets(LIST_OFFSETS, "t", 1_000).await.offset,
            0
        );
        broker.stop().await;
    });
}

#[test]
fn timestamps_come_from_the_records_and_the_bytes_are_kept() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        for (topic, claimed) in [("low", 7_i64), ("high", 1 << 60)] {
            assert_eq!(client.create(topic, 1, &[]).await, 0);
            let batch = forged(
                &Batch::of(0).at(&[5, 9, 7]).bytes(),
                35,
                &claimed.to_be_bytes(),
            );
            client.append(topic, batch.clone()).await;
            assert_eq!(stored(&mut client, topic, 0).await[16..], batch[16..]);
            for time in [8, -3] {
                let found = client.list_offsets(LIST_OFFSETS, topic, time).await;
                assert_eq!((found.offset, found.timestamp), (1, 9));
            }
        }
        let bounds = [
            ("message.timestamp.before.max.ms", "3600000"),
            ("message.timestamp.after.max.ms", "3600000"),
        ];
        assert_eq!(client.create("bounded", 1, &bounds).await, 0);
        let (now, invalid) = (
            SystemClock.wall_ms().cast_signed(),
            ResponseError::InvalidTimestamp.code(),
        );
        for (time, code) in [
            (now - 7_200_000, invalid),
            (now + 7_200_000, invalid),
            (-1, 0),
        ] {
            let mut batch = BatchBuilder::new();
            for time in [now, time, now] {
                batch.push(time, None, None, &[]);
            }
            let batch = forged(&batch.finish(), 35, &now.to_be_bytes());
            let response = client.produce("bounded", batch).await;
            let records: Vec<_> = response
                .record_errors
                .iter()
                .map(|e| e.batch_index)
                .collect();
            let expected = if code == 0 { vec![] } else { vec![1] };
            assert_eq!((response.error_code, records), (code, expected));
        }
        broker.stop().await;
    });
}

#[test]
fn log_append_time_is_stored_and_repeated_to_a_retry() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        assert_eq!(
            client
                .create("t", 1, &[("message.timestamp.type", "LogAppendTime")])
                .await,
            0
        );
        let sent = Batch::of(3).by(1, 0, 0).bytes();
        let before = SystemClock.wall_ms();
        let time = client.produce("t", sent.clone()).await.log_append_time_ms;
        assert!((before..=SystemClock.wall_ms()).contains(&time.cast_unsigned()));

        let broker = broker.restart().await;
        let mut client = broker.client().await;
        let retry = client.produce("t", sent.clone()).await;
        assert_eq!((retry.base_offset, retry.log_append_time_ms), (0, time));
        let batch = stored(&mut client, "t", 0).await;
        assert_eq!(batch::verify(&batch, MAX).unwrap().min_timestamp, time);
        assert_eq!(values(Some(batch)), values(Some(sent)));
        let found = client.list_offsets(LIST_OFFSETS, "t", time).await;
        assert_eq!((found.offset, found.timestamp), (0, time));
        broker.stop().await;
    });
}

#[test]
fn the_topic_codec_replaces_the_producer_codec() {
    block_on(async {
        let broker = TestBroker::start().await;
        let mut client = broker.client().await;
        for (topic, target) in CODECS {
            let configs = [("compression.type", topic), ("max.message.bytes", "10000")];
            assert_eq!(client.create(topic, 1, &configs).await, 0);
            for (producer, (_, source)) in (0..).zip(CODECS) {
                let sent =
                    recompress(&Batch::of(2).by(producer, 0, 0).bytes(), source, MAX).unwrap();
                let offset = client.append(topic, sent.clone()).await;
                assert_eq!(client.append(topic, sent.clone()).await, offset);
                let batch = stored(&mut client, topic, offset).await;
                assert_eq!(
                    BatchHeader::parse(&batch).unwrap().attributes.compression(),
                    Some(target)
                );
                assert_eq!(batch[16..] == sent[16..], source == target);
                let plain = recompress(&batch, Compression::None, MAX).ok();
                assert_eq!(values(plain)[1], (offset + 1, vec![1; 10].into()));
            }
        }
        let grows = recompress(&Batch::of(2).sized(9_000).bytes(), Compression::Gzip, MAX);
        let response = client.produce("uncompressed", grows.unwrap()).await;
        assert_eq!(response.error_code, ResponseError::MessageTooLarge.code());
        let old = client.call(9, &fetch("zstd", 0, 0)).await;
        assert_eq!(
            old.responses[0].partitions[0].error_code,
            ResponseError::UnsupportedCompressionType.code()
        );
        broker.stop().await;
    });
}
