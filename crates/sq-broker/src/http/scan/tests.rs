use bytes::Bytes;
use sq_partition::NewBatch;
use sq_protocol::batch::{BatchBuilder, BatchHeader, Compression, recompress};
use sq_sim::VirtualClock;

use super::*;
use crate::http::decode::Format;
use crate::http::filter::Filter;
use crate::testing::{self, TestBroker, block_on, disk, in_time, new_topic};
use crate::topics::NewTopic;

/// The number of records and the size of their values, for each batch.
type Batches<'a> = &'a [(i64, usize)];

/// Writes the batches to partitions 0 and 1, in each codec in turn. A key is the record's offset.
async fn broker(batches: Batches<'_>) -> TestBroker {
    let mut offsets = 0..;
    let batches = batches.iter().map(|&(count, size)| {
        let mut batch = BatchBuilder::new();
        for (_, offset) in (0..count).zip(&mut offsets) {
            let key = format!("<{offset}>");
            batch.push(offset, Some(key.as_bytes()), Some(&vec![7; size]), &[]);
        }
        batch.finish()
    });
    broker_with(batches.collect(), 200_000).await
}

async fn broker_with(batches: Vec<Bytes>, max_batch_bytes: usize) -> TestBroker {
    let (fs, clock) = (disk(1).await, VirtualClock::new());
    let set =
        |config: &mut sq_config::Settings| config.limits.max_decompressed_bytes = max_batch_bytes;
    let broker = testing::broker(&fs, &clock, set).await;
    let topic = NewTopic {
        partitions: 2,
        ..new_topic("t")
    };
    let topic = broker.topics.create(topic).await.unwrap();
    for (batch, bits) in batches.iter().zip((0..5).cycle()) {
        let codec = Compression::from_bits(bits).unwrap();
        let bytes: Bytes = recompress(batch, codec, 1 << 20).unwrap();
        let header = BatchHeader::parse(&bytes).unwrap();
        for partition in topic.partitions() {
            let batch = NewBatch::new(bytes.clone(), &header);
            let queued = partition.submit(batch).await.unwrap();
            in_time(&clock, queued.committed()).await.unwrap();
        }
    }
    broker
}

fn search(bounds: &Bounds, is_backward: bool) -> Search {
    Search {
        topic: "t".into(),
        partitions: [0, 1].map(|index| (index, bounds.clone())).into(),
        is_backward,
        ..Search::default()
    }
}

async fn pages(broker: &TestBroker, mut search: Search, budget_bytes: usize) -> Vec<Page> {
    let scanner = Scanner {
        budget_bytes,
        ..Scanner::new(&Decoding::inline())
    };
    let mut pages = Vec::new();
    while !search.partitions.is_empty() {
        let page = scanner.search(broker, search.clone()).await;
        for (index, progress) in &page.partitions {
            assert_eq!(progress.error, None);
            match progress.rest.clone() {
                Some(rest) if rest.is_empty() => search.partitions.remove(index),
                Some(rest) => search.partitions.insert(*index, Bounds::Offsets(rest)),
                None => None,
            };
        }
        pages.push(page);
        assert!(pages.len() < 100, "the search makes no progress");
    }
    pages
}

/// The offsets of each partition's rows, oldest first if the search returned them in order.
fn offsets(pages: &[Page], is_backward: bool) -> [Vec<u64>; 2] {
    [0, 1].map(|index| {
        let rows = pages.iter().flat_map(|page| &page.rows);
        let rows = rows.filter(|row| row.partition == index);
        let mut offsets: Vec<_> = rows.map(|row| row.offset).collect();
        if is_backward {
            offsets.reverse();
        }
        offsets
    })
}

#[test]
fn pages_return_each_record_once() {
    block_on(async {
        let broker = broker(&[(1, 0), (120, 5), (49, 5), (1, 900), (29, 5)]).await;
        for is_backward in [false, true] {
            for (bounds, expected) in [
                (Bounds::Offsets(0..u64::MAX), 0..200),
                (Bounds::Offsets(7..171), 7..171),
                (Bounds::Offsets(500..u64::MAX), 0..0),
                (Bounds::Since(130), 130..200),
                (Bounds::Since(200), 0..0),
            ] {
                let pages = pages(&broker, search(&bounds, is_backward), SCAN_BYTES).await;
                let expected: Vec<_> = expected.collect();
                assert_eq!(pages.len(), (2 * expected.len()).div_ceil(50).max(1));
                assert_eq!(offsets(&pages, is_backward), [expected.clone(), expected]);
                let rows = pages.iter().flat_map(|page| &page.rows);
                let sign = if is_backward { -1 } else { 1 };
                assert!(rows.map(|row| sign * row.timestamp_ms).is_sorted());
            }
        }
    });
}

#[test]
fn a_search_stops_at_its_budget_and_continues() {
    block_on(async {
        // The uncompressed batches together exceed one read.
        let batches = [(1, 150_000), (4, 5), (5, 5), (5, 5), (5, 5)].repeat(3);
        let broker = broker(&batches).await;
        for is_backward in [false, true] {
            let search = Search {
                key: Filter::from(vec![b"7>".into(), b"<40".into()]),
                ..search(&Bounds::Offsets(0..u64::MAX), is_backward)
            };
            let expected = vec![7, 17, 27, 37, 40, 47, 57];
            for (budget_bytes, is_limited) in [(1, true), (SCAN_BYTES, false)] {
                let pages = pages(&broker, search.clone(), budget_bytes).await;
                assert_eq!(pages[0].partitions[&1].is_limited, is_limited);
                assert_eq!(pages.len(), if is_limited { 30 } else { 1 });
                let found = offsets(&pages, is_backward);
                assert_eq!(found, [expected.clone(), expected.clone()]);
            }
        }
    });
}

#[test]
fn an_oversized_batch_is_reported_and_passed() {
    block_on(async {
        let broker = broker(&[(1, 5), (4, 110_000), (1, 5)]).await;
        for is_backward in [false, true] {
            let search = search(&Bounds::Offsets(0..u64::MAX), is_backward);
            let pages = pages(&broker, search, SCAN_BYTES).await;
            assert_eq!(offsets(&pages, is_backward)[0], [0, 1, 2, 5]);
            let errors = pages[0].rows.iter().filter_map(|row| row.error.as_deref());
            let expected = "Cannot show offsets 2 to 4: the record batch decompresses to more than 200000 bytes.";
            assert_eq!(errors.collect::<Vec<_>>(), [expected; 2]);
        }
    });
}

/// The searched and the undecoded records.
fn counts(pages: &[Page]) -> (u64, u64) {
    let all = pages.iter().flat_map(|page| page.partitions.values());
    let all = all.map(|progress| progress.counts.unwrap());
    all.fold((0, 0), |sum, counts| {
        (sum.0 + counts.searched, sum.1 + counts.undecoded)
    })
}

#[test]
fn filters_match_whole_values_headers_and_integers() {
    block_on(async {
        let (mut batch, long) = (BatchBuilder::new(), "x".repeat(100_000) + "end");
        let headers = [("trace".into(), Some("abc".into())), ("flag".into(), None)];
        batch.push(0, Some(&i64::MIN.to_be_bytes()), Some(long.as_bytes()), &[]);
        batch.push(
            1,
            Some(&42_i32.to_be_bytes()),
            Some(b"end\xca\xfe"),
            &headers,
        );
        batch.push(2, Some(b"end"), None, &headers[1..]);
        let broker = broker_with(vec![batch.finish()], 1 << 20).await;
        for (key, value, header, expected) in [
            ("", "end", "", &[0_u64, 1][..]),
            ("", "0xCAFE", "", &[1]),
            ("", "", "trace=ab", &[1]),
            ("", "", "flag", &[1, 2]),
            ("", "", "flag=", &[]),
            ("", "end", "flag", &[1]),
            ("-9223372036854775808", "", "", &[0]),
            ("42", "end", "", &[1]),
            ("end", "", "", &[2]),
            // 42 is stored as this character.
            ("*", "", "", &[]),
            ("0x002a", "", "", &[1]),
        ] {
            let search = Search {
                key: Filter::new(key),
                decoded_key: Filter::for_json(key),
                value: Filter::new(value),
                header: Filter::new(header),
                key_format: Format::Integer,
                ..search(&Bounds::Offsets(0..u64::MAX), false)
            };
            let pages = pages(&broker, search, SCAN_BYTES).await;
            assert_eq!(
                offsets(&pages, false)[0],
                expected,
                "{key} {value} {header}"
            );
        }
    });
}

#[test]
fn pages_count_each_record_once() {
    block_on(async {
        // Values of five bytes are no integers.
        let broker = broker(&[(70, 4), (90, 5), (40, 8)]).await;
        for (is_backward, budget_bytes) in [
            (false, 1),
            (true, 1),
            (false, SCAN_BYTES),
            (true, SCAN_BYTES),
        ] {
            // Each value of four bytes is 117901063.
            for (text, rows) in [("", 200), ("117901063", 70), ("none", 0)] {
                let search = Search {
                    value: Filter::new(text),
                    decoded_value: Filter::for_json(text),
                    value_format: Format::Integer,
                    ..search(&Bounds::Offsets(0..u64::MAX), is_backward)
                };
                let pages = pages(&broker, search, budget_bytes).await;
                assert_eq!(
                    offsets(&pages, is_backward)[1],
                    (0..rows).collect::<Vec<_>>()
                );
                assert_eq!(counts(&pages), (400, 180));
            }
        }
    });
}

#[test]
fn a_batch_of_many_records_is_searched_in_parts() {
    block_on(async {
        // Empty headers are small in a batch, and large once they are parsed.
        let (mut batch, headers) = (BatchBuilder::new(), vec![(Bytes::new(), None); 7000]);
        assert!(19 * size_of_val(headers.as_slice()) > PARSED_BYTES);
        for offset in 0..21 {
            batch.push(offset, Some(b"k"), None, &headers);
        }
        let broker = broker_with(vec![batch.finish()], 32 << 20).await;
        for is_backward in [false, true] {
            let mut search = search(&Bounds::Offsets(0..u64::MAX), is_backward);
            search.key = Filter::new("k");
            search.partitions.remove(&1);
            let pages = pages(&broker, search, 1).await;
            assert_eq!(offsets(&pages, is_backward)[0], (0..21).collect::<Vec<_>>());
            assert_eq!((pages.len(), counts(&pages)), (2, (21, 0)));
        }
    });
}
