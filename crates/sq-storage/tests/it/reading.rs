//! Reads concurrent with writes.

use std::cmp::Reverse;
use std::time::Duration;

use sq_sim::OpKind;
use sq_storage::{Batch, ReadError, TailCache};

use crate::oracle::Oracle;
use crate::recycling::poll_once;
use crate::support::{Machine, as_time_passes, block_on, value, values};

fn batch(n: u8, len: usize, timestamp: i64) -> Batch {
    Batch {
        payload: vec![vec![n; len / 2].into(), vec![n; len - len / 2].into()],
        record_count: 3,
        max_timestamp_ms: timestamp,
        leader_epoch: 4,
    }
}

#[test]
fn read_returns_whole_frames_within_the_limit_and_at_least_one() {
    block_on(async {
        let machine = Machine::new(60).with_segment_bytes(3000);
        let mut log = machine.open().await;
        let batches: Vec<_> = (0..10).map(|n| batch(n, 500, 0)).collect();
        let mut rest = &batches[..];
        let mut calls = 0;
        while !rest.is_empty() {
            rest = &rest[log.append_batches(rest).await.unwrap()..];
            calls += 1;
        }
        assert!(calls > 1, "a call stops at the segment's end");
        let reader = log.reader();
        for offset in 0..30 {
            for (max, expected) in [(0, 1), (1, 1), (499, 1), (500, 1), (999, 1), (1000, 2)] {
                let frames = reader.read(offset, max).await.unwrap();
                assert_eq!(frames[0].base_offset, offset / 3 * 3);
                assert_eq!(frames[0].leader_epoch, 4);
                assert_eq!(frames[0].payload, vec![(offset / 3) as u8; 500]);
                let left = (10 - offset / 3) as usize;
                assert_eq!(frames.len(), expected.min(left), "{offset} {max}");
            }
        }
        assert_eq!(
            reader.read(0, usize::MAX).await.unwrap().len(),
            10,
            "across segments"
        );
        assert_eq!(reader.read(30, 1000).await.unwrap(), []);
        for offset in [31, u64::MAX] {
            let error = reader.read(offset, 1).await.unwrap_err();
            assert!(matches!(
                error,
                ReadError::OutOfRange {
                    start: 0,
                    end: 30,
                    ..
                }
            ));
        }
    });
}

#[test]
fn read_amplification_is_bounded() {
    // Read sizes must allow for frame headers, or small records need a second read of the same size. Large batches must
    // not be read and verified beyond the response.
    block_on(async {
        for (len, max) in [
            (1024, 100 << 10),
            (960, 100 << 10),
            (60_000, 100_000),
            (150, 9_000),
        ] {
            let machine = Machine::new(62);
            let mut log = machine.open().await;
            let batches = vec![batch(1, len, 0); (900 << 10) / len];
            let mut rest = &batches[..];
            while !rest.is_empty() {
                rest = &rest[log.append_batches(rest).await.unwrap()..];
            }
            let reader = log.reader();
            let mut next = reader
                .read(0, max)
                .await
                .unwrap()
                .last()
                .unwrap()
                .end_offset();
            let (mut given, mut reads) = (0, 0);
            machine.fs.take_trace();
            while next < reader.end_offset() {
                let frames = reader.read(next, max).await.unwrap();
                next = frames.last().unwrap().end_offset();
                given += frames.iter().map(|f| 64 + f.payload.len()).sum::<usize>();
                reads += 1;
            }
            let trace = machine.fs.take_trace();
            let of_file = trace.iter().filter(|op| op.kind == OpKind::ReadAt);
            let (mut calls, mut read) = (0, 0);
            for op in of_file {
                calls += 1;
                read += op.len;
            }
            assert!(
                calls <= 2 * reads,
                "{calls} calls for {reads} reads of {len} bytes"
            );
            // A chunk may include a frame that did not fit in the response.
            let bound = (given + given / 8 + reads * len) as u64;
            assert!(read <= bound, "{read} read, {given} given, frames of {len}");
        }
    });
}

#[test]
fn large_frames_are_not_read_twice() {
    // A chunk that ends inside the next 1 MB batch must not cause that part to be read again.
    block_on(async {
        let mut machine = Machine::new(63).with_segment_bytes(64 << 20);
        machine.config.max_frame_bytes = 2 << 20;
        let mut log = machine.open().await;
        for _ in 0..12 {
            log.append_batches(&[batch(1, 1_000_000, 0)]).await.unwrap();
        }
        let reader = log.reader();
        machine.fs.take_trace();
        // The newest may come from memory.
        let frames = reader.read(0, 8_000_000).await.unwrap();
        let given: usize = frames.iter().map(|frame| 64 + frame.payload.len()).sum();
        let trace = machine.fs.take_trace();
        let of_file = trace.iter().filter(|op| op.kind == OpKind::ReadAt);
        let read: u64 = of_file.map(|op| op.len).sum();
        assert!(frames.len() == 8 && read >= 4_000_000, "{read} read");
        assert!(read <= given as u64 + 200_000, "{read} read, {given} given");
    });
}

#[test]
fn a_reader_that_waits_is_woken_by_the_first_record_of_the_next_segment() {
    // A roll after a restart must not leave a tailing reader waiting on the old file.
    block_on(async {
        let machine = Machine::new(61).with_segment_bytes(900);
        let mut log = machine.open().await;
        let mut oracle = Oracle::default();
        let reader = log.reader();
        for n in 0..20 {
            let waiting = reader.clone();
            let waiting = tokio::spawn(async move {
                waiting.wait_for(n).await;
                waiting.read(n, 1).await.unwrap()
            });
            tokio::task::yield_now().await;
            assert!(!waiting.is_finished());
            oracle.append(&mut log, value(n)).await.unwrap();
            assert_eq!(waiting.await.unwrap()[0].base_offset, n);
        }
    });
}

#[test]
fn a_record_is_seen_only_once_it_is_durable() {
    block_on(async {
        let machine = Machine::new(62);
        let mut log = machine.open().await;
        let reader = log.reader();
        log.append(None, b"a", &[], 0).await.unwrap();
        for polls in 0.. {
            let call = log.append(None, b"b", &[], 0);
            if sq_sim::poll_n_then_drop(call, polls).await.is_some() {
                break;
            }
            assert_eq!(reader.end_offset(), 1);
            assert_eq!(values(&reader).await.len(), 1);
        }
        assert_eq!(reader.end_offset(), 2);
    });
}

#[test]
fn timestamps_are_found_within_and_across_segments() {
    block_on(async {
        let machine = Machine::new(63).with_segment_bytes(100_000);
        let mut log = machine.open().await;
        assert_eq!(log.reader().find_by_timestamp(0).await.unwrap(), None);
        assert_eq!(log.reader().find_max_timestamp().await.unwrap(), None);
        let times: Vec<i64> = (0..60).map(|n| 100 + n * 7 % 40 + n * 5).collect();
        for (n, time) in times.iter().enumerate() {
            log.append_batches(&[batch(n as u8, 9_000, *time)])
                .await
                .unwrap();
        }
        for reopened in [false, true] {
            if reopened {
                log = machine.open().await;
            }
            let reader = log.reader();
            for wanted in 0..500 {
                let expected = times
                    .iter()
                    .position(|&t| t >= wanted)
                    .map(|n| n as u64 * 3);
                let found = reader.find_by_timestamp(wanted).await.unwrap();
                assert_eq!(found.map(|f| f.base_offset), expected, "{wanted}");
            }
            let greatest = times.iter().max().unwrap();
            let found = reader.find_max_timestamp().await.unwrap().unwrap();
            assert_eq!(found.max_timestamp_ms, *greatest);
            // Each frame holds three offsets.
            for from in 0..=times.len() as u64 * 3 {
                let left = times.iter().enumerate().skip(from as usize / 3);
                let expected = left.max_by_key(|(n, time)| (**time, Reverse(*n)));
                let found = reader.find_max_timestamp_from(from).await.unwrap();
                let found = found.map(|frame| frame.base_offset as usize / 3);
                assert_eq!(found, expected.map(|(n, _)| n), "{from}");
            }
        }
    });
}

#[test]
fn readers_on_other_threads_never_see_a_gap_or_a_change() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async {
        let machine = Machine::new(64).with_segment_bytes(5000);
        let mut log = machine.open().await;
        let readers: Vec<_> = (0..4)
            .map(|_| {
                let reader = log.reader();
                tokio::spawn(async move {
                    let mut next = 0;
                    while next < 500 {
                        reader.wait_for(next).await;
                        for frame in reader.read(next, 2000).await.unwrap() {
                            assert_eq!(frame.base_offset, next);
                            let record = sq_storage::Record::decode(frame.payload).unwrap();
                            assert_eq!(record.value.unwrap(), value(next));
                            next += 1;
                        }
                    }
                })
            })
            .collect();
        for n in 0..500 {
            log.append(None, &value(n), &[], 0).await.unwrap();
            if n % 10 == 0 {
                log.mark().await.unwrap();
            }
        }
        for reader in readers {
            tokio::time::timeout(Duration::from_mins(1), reader)
                .await
                .unwrap()
                .unwrap();
        }
    });
}

#[test]
fn a_read_of_empty_batches_is_bounded_too() {
    // Empty batches must count toward the read limit.
    block_on(async {
        for cache in [TailCache::off(), TailCache::new(1 << 20)] {
            let mut machine = Machine::new(61);
            machine.config.tail_cache = cache;
            let mut log = machine.open().await;
            let empty = Batch {
                payload: Vec::new(),
                ..batch(0, 0, 0)
            };
            for _ in 0..100 {
                log.append_batches(std::slice::from_ref(&empty))
                    .await
                    .unwrap();
            }
            assert_eq!(log.reader().read(0, 10).await.unwrap().len(), 10);
        }
    });
}

#[test]
fn lookup_finds_the_minimum_timestamp_value() {
    // `i64::MIN` must not be confused with "no timestamp", which would start the lookup at the last index entry.
    block_on(async {
        let mut log = Machine::new(62).open().await;
        for n in 0..3 {
            log.append_batches(&[batch(n, 40_000, i64::MIN)])
                .await
                .unwrap();
        }
        let reader = log.reader();
        for found in [
            reader.find_by_timestamp(i64::MIN).await.unwrap(),
            reader.find_max_timestamp().await.unwrap(),
        ] {
            assert_eq!(found.unwrap().base_offset, 0);
        }
    });
}

#[test]
fn read_completes_while_the_log_start_keeps_advancing() {
    // If every purge restarted all reads, a long read would never finish under frequent purges.
    block_on(async {
        let machine = Machine::new(65).with_segment_bytes(400_000);
        let mut log = machine.open().await;
        for n in 0..1000 {
            log.append(None, &[1; 1000], &[], n).await.unwrap();
        }
        let reader = log.reader();
        for what in 0..3 {
            let mut read = Box::pin(async {
                match what {
                    0 => reader.read(900, usize::MAX).await.unwrap().len(),
                    1 => usize::from(reader.find_by_timestamp(999).await.unwrap().is_some()),
                    _ => usize::from(reader.find_max_timestamp().await.unwrap().is_some()),
                }
            });
            let mut polls = 0;
            let found = loop {
                if let Some(found) = poll_once(&mut read).await {
                    break found;
                }
                polls += 1;
                assert!(polls < 100, "{what} does not end");
                let next = reader.start_offset() + 1;
                log.advance_start(next).await.unwrap();
            };
            assert_eq!(found, [100, 1, 1][what], "{what}");
        }
    });
}

#[test]
fn max_timestamp_lookup_succeeds_during_concurrent_appends() {
    // The index lists a record just before it is readable. The lookup must neither fail nor scan the whole log.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_time()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut machine = Machine::new(66).with_segment_bytes(64 << 20);
        machine.config.tail_cache = TailCache::default();
        let mut log = machine.open().await;
        let reader = log.reader();
        log.append(None, b"first", &[], 0).await.unwrap();
        let (looked, mut progress) = tokio::sync::watch::channel(());
        let looking = tokio::spawn(async move {
            let mut looks = 0;
            while reader.end_offset() < 600_000 {
                let end = reader.end_offset();
                let found = reader.find_max_timestamp().await.unwrap();
                let found = found.map_or(0, |frame| frame.end_offset());
                assert!(found >= end, "{found}, and the log ended at {end}");
                looks += 1;
                looked.send_replace(());
            }
            looks
        });
        for n in 1..=200 {
            // Keeps the writer from finishing before the reader has run.
            if n % 10 == 0 {
                progress.changed().await.unwrap();
            }
            let batches: Vec<_> = (0..1000).map(|i| batch(1, 10, n * 1000 + i)).collect();
            let mut rest = &batches[..];
            while !rest.is_empty() {
                rest = &rest[log.append_batches(rest).await.unwrap()..];
            }
        }
        assert!(looking.await.unwrap() > 10);
    });
}

#[test]
fn timestamp_lookup_continues_in_newer_segments_after_a_purge() {
    // The only segment is purged during the search, which must continue in newer segments.
    let mut overtaken = 0;
    for looks_for_greatest in [false, true] {
        for polls in 0..20 {
            block_on(async {
                let machine = Machine::new(67);
                let mut log = machine.open().await;
                for _ in 0..5 {
                    log.append(None, b"old", &[], 5).await.unwrap();
                }
                let reader = log.reader();
                let mut search = Box::pin(async {
                    if looks_for_greatest {
                        reader.find_max_timestamp().await.unwrap()
                    } else {
                        reader.find_by_timestamp(5).await.unwrap()
                    }
                });
                for _ in 0..polls {
                    if poll_once(&mut search).await.is_some() {
                        return;
                    }
                }
                overtaken += 1;
                log.close_active_segment().await.unwrap();
                log.append(None, b"new", &[], 6).await.unwrap();
                log.append(None, b"newer", &[], 7).await.unwrap();
                log.purge_to(5).await.unwrap();
                as_time_passes(&machine.clock, log.removal().run())
                    .await
                    .unwrap();
                let found = search.await.unwrap();
                let right = if looks_for_greatest { [0, 6] } else { [0, 5] };
                assert!(right.contains(&found.base_offset), "{polls}: {found:?}");
            });
        }
    }
    assert!(overtaken > 3);
}
