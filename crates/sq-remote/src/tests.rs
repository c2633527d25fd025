use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sq_config::{BucketUrl, RemoteSettings};
use sq_meta::{PartitionId, TierObject, TopicId};
use sq_replication::Entry;
use sq_sim::{Clock, SystemClock};

use super::*;

fn partition() -> PartitionId {
    PartitionId {
        topic: TopicId::from_random(7),
        partition: 3,
    }
}

fn remote(bucket: Arc<dyn Bucket>, cache_bytes: usize) -> Arc<Remote> {
    let settings = RemoteSettings {
        cache_bytes,
        ..RemoteSettings::default()
    };
    Remote::new(bucket, "c", &settings, Arc::new(SystemClock))
}

fn memory() -> Arc<MemoryBucket> {
    Arc::new(MemoryBucket::new(0, Arc::new(SystemClock)))
}

/// Entries from offset 100, with timestamps out of order.
fn entries(count: u64, payload_bytes: usize) -> Vec<Entry> {
    let (mut rng, mut next) = (StdRng::seed_from_u64(count), 100);
    let entry = |n: u64| {
        let payload = vec![n.to_le_bytes()[0]; payload_bytes];
        let mut entry = Entry::new(
            payload.into(),
            rng.random_range(1..4),
            rng.random_range(0..1000),
        );
        (entry.offset, entry.append_time_ms) = (next, n);
        next = entry.end();
        entry
    };
    (0..count).map(entry).collect()
}

async fn upload(remote: &Remote, id: u64, entries: &[Entry]) -> TierObject {
    let mut upload = remote.upload(partition(), TierObject::empty(id, 0, entries[0].offset));
    for chunk in entries.chunks(7) {
        upload.write(chunk).await.unwrap();
    }
    upload.finish().await.unwrap()
}

async fn read_all(
    remote: &Arc<Remote>,
    object: &TierObject,
    max_bytes: usize,
) -> Result<Vec<Entry>, Error> {
    let (mut all, objects) = (Vec::<Entry>::new(), [object.clone()]);
    while let next = all.last().map_or(object.base, Entry::end)
        && next < object.end
    {
        all.extend(remote.read(partition(), &objects, next, max_bytes).await?);
        SystemClock.sleep(Duration::from_millis(1)).await;
    }
    Ok(all)
}

#[tokio::test(start_paused = true)]
async fn reads_and_lookups_match_what_was_written() {
    for count in [1, 5, 60] {
        let (remote, written) = (remote(memory(), 4096), entries(count, 100));
        let object = upload(&remote, 1, &written).await;
        assert_eq!(object.blocks > 1, count == 60);
        assert_eq!(read_all(&remote, &object, 250).await.unwrap(), written);
        for (from, time) in (object.base..object.end).zip((0..1000).step_by(37).cycle()) {
            let offsets = from..object.end.min(from + 40);
            let within = || {
                written
                    .iter()
                    .filter(|e| e.end() > offsets.start && e.offset < offsets.end)
            };
            let found = remote
                .find_by_timestamp(partition(), &object, &offsets, time)
                .await;
            assert_eq!(
                found.unwrap().as_ref(),
                within().find(|e| e.max_timestamp_ms >= time)
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn every_flipped_bit_and_truncation_of_an_object_is_damage() {
    for count in [1, 4] {
        let bucket = memory();
        let object = upload(&remote(bucket.clone(), 128), 1, &entries(count, 4)).await;
        let (key, intact) = bucket.with_objects(|all| all.pop_first().unwrap());
        for at in 0..intact.len() {
            let mut flipped = intact.to_vec();
            flipped[at] ^= 1 << (at % 8);
            for damaged in [flipped.into(), intact.slice(..at)] {
                bucket.with_objects(|all| all.insert(key.clone(), damaged));
                let read = read_all(&remote(bucket.clone(), 1 << 20), &object, 1).await;
                assert!(matches!(read, Err(Error::Damaged { .. })), "{at}: {read:?}");
            }
            check_any_bytes(&[&[2, 1], &intact[..at]].concat());
        }
    }
}

#[test]
fn a_manifest_round_trips_and_detects_damage() {
    let encode = |feature_level| {
        let manifest = Manifest {
            time_ms: 5,
            leader_epoch: 9,
            feature_level,
            state: Arc::default(),
        };
        let bytes = manifest.encode();
        assert_eq!(Manifest::decode(&bytes), Ok(manifest));
        bytes
    };
    // Release 0.1.3 reads only this version.
    assert_eq!(encode(13)[4..6], [0, 1]);
    let bytes = encode(14);
    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        assert!(Manifest::decode(&flipped).is_err() && Manifest::decode(&bytes[..at]).is_err());
    }
}

#[test]
fn only_the_keys_of_this_cluster_are_parsed() {
    let (keys, key) = (
        Keys::new("c"),
        ObjectKey::of(partition(), &TierObject::empty(9, 2, 5)),
    );
    let text = keys.object(key);
    assert_eq!(keys.parse_object(&text), Some(key));
    assert_eq!(keys.parse_object(&format!("{text}-copy")), None);
    assert_eq!(Keys::new("d").parse_object(&text), None);
    assert_eq!(keys.parse_manifest(&keys.manifest(4)), Some(4));
    assert_eq!(keys.parse_manifest("c/manifests/4"), None);
}

#[tokio::test(start_paused = true)]
async fn more_consumers_than_the_cache_has_room_for_download_each_block_about_once() {
    let (bucket, written, capacity) = (memory(), entries(32, 32 << 10), 512 << 10);
    let remote = remote(bucket.clone(), capacity);
    let objects = join_all((0..12).map(|id| upload(&remote, id, &written))).await;
    bucket.set_faults(Faults {
        max_delay: Duration::from_millis(20),
        ..Faults::default()
    });
    let consume = async |object| {
        assert_eq!(read_all(&remote, object, 32 << 10).await.unwrap(), written);
        assert!(remote.cached_bytes() <= capacity);
    };
    join_all(objects.iter().map(consume)).await;
    let stored: u64 = objects.iter().map(|object| object.bytes).sum();
    assert!(remote.counters.downloaded_bytes.load(Relaxed) < stored + stored / 10);
}

#[tokio::test(start_paused = true)]
async fn a_consumer_finds_the_next_block_downloaded_and_a_failure_is_not_repeated_at_once() {
    let (bucket, written) = (memory(), entries(64, 32 << 10));
    let object = upload(&remote(bucket.clone(), 512 << 10), 1, &written).await;
    let (remote, objects) = (remote(bucket.clone(), 64 << 20), [object.clone()]);
    remote
        .read(partition(), &objects, 100, 1 << 20)
        .await
        .unwrap();
    SystemClock.sleep(Duration::from_millis(1)).await;
    let is_cached = |index: usize| remote.is_cached(partition(), &object, written[index].offset);
    assert_eq!([15, 16].map(is_cached), [true, false]);

    bucket.set_faults(Faults {
        errors: 1.0,
        ..Faults::default()
    });
    let (before, last) = (bucket.requests(), object.end - 1);
    for _ in 0..3 {
        remote
            .read(partition(), &objects, last, 1)
            .await
            .unwrap_err();
    }
    assert_eq!(bucket.requests(), before + 1);
    bucket.set_faults(Faults::default());
    SystemClock.sleep(Duration::from_secs(1)).await;
    remote.read(partition(), &objects, last, 1).await.unwrap();
}

/// Objects of `blocks` blocks of 256 KiB, and a reader whose cache holds `cached` such blocks.
async fn cold(
    bucket: &Arc<MemoryBucket>,
    (count, blocks): (u64, u64),
    cached: usize,
) -> (Arc<Remote>, Vec<TierObject>, Vec<Entry>) {
    let (writer, written) = (remote(bucket.clone(), 1 << 20), entries(64 * blocks, 4072));
    let objects = join_all((0..count).map(|id| upload(&writer, id, &written))).await;
    let reader = remote(bucket.clone(), cached * ((256 << 10) + 1024));
    (reader, objects, written)
}

/// Reads four entries after each `pause`.
async fn read_slowly(
    remote: &Arc<Remote>,
    object: &TierObject,
    written: &[Entry],
    pause: Duration,
) {
    let (objects, mut rest) = ([object.clone()], written);
    while let Some(next) = rest.first() {
        let read = remote.read(partition(), &objects, next.offset, 16 << 10);
        let read = read.await.unwrap();
        assert!(!read.is_empty() && rest.starts_with(&read));
        assert!(remote.cached_bytes() <= remote.settings.cache_bytes);
        rest = &rest[read.len()..];
        SystemClock.sleep(pause).await;
    }
}

/// Regression: each waiting download added two seconds to the wait of the next, and each eviction
/// cost a whole block.
#[tokio::test(start_paused = true)]
async fn slow_and_idle_consumers_delay_a_new_one_briefly_and_download_little_twice() {
    for (count, blocks, pause_ms) in [(48, 1, 500), (12, 2, 1500), (24, 1, 10_000)] {
        let (remote, objects, written) = cold(&memory(), (count + 3, blocks), 8).await;
        let (new, slow) = objects.split_at(3);
        let pause = Duration::from_millis(pause_ms);
        let slow = join_all(
            slow.iter()
                .map(|o| read_slowly(&remote, o, &written, pause)),
        );
        let newcomers = async {
            for object in new.chunks(1) {
                SystemClock.sleep(Duration::from_secs(1)).await;
                let began = SystemClock.now();
                remote.read(partition(), object, 100, 1).await.unwrap();
                let waited = SystemClock.now() - began;
                assert!(waited < Duration::from_secs(5), "{count}: {waited:?}");
            }
        };
        tokio::join!(slow, newcomers);
        let stored: u64 = objects.iter().map(|object| object.bytes).sum();
        let downloaded = remote.counters.downloaded_bytes.load(Relaxed);
        assert!(downloaded < 3 * stored, "{count}: {downloaded} of {stored}");
    }
}

#[tokio::test(start_paused = true)]
async fn lookups_on_a_slow_link_leave_half_of_the_cache_to_consumers() {
    let bucket = memory();
    let (remote, objects, _) = cold(&bucket, (12, 1), 8).await;
    bucket.set_faults(Faults {
        max_delay: Duration::from_mins(1),
        ..Faults::default()
    });
    let look_up = |object| remote.find_by_timestamp(partition(), object, &(0..u64::MAX), 0);
    let (found, taken) = tokio::join!(join_all(objects.iter().map(look_up)), async {
        SystemClock.sleep(Duration::from_millis(1)).await;
        remote.cached_bytes()
    });
    assert!(found.iter().all(|entry| matches!(entry, Ok(Some(_)))));
    assert!((3 << 18..=remote.settings.cache_bytes / 2).contains(&taken));
}

#[tokio::test(start_paused = true)]
async fn a_window_of_an_evicted_block_is_verified() {
    let bucket = memory();
    let (remote, objects, written) = cold(&bucket, (3, 1), 2).await;
    let read = async |n: usize, entry: usize| {
        let offset = written[entry].offset;
        remote.read(partition(), &objects[n..=n], offset, 1).await
    };
    for n in [0, 1, 0, 1, 2] {
        read(n, 0).await.unwrap();
        SystemClock.sleep(Duration::from_millis(1)).await;
    }
    let key = remote.keys.object(ObjectKey::of(partition(), &objects[0]));
    bucket.with_objects(|all| {
        let mut bytes = all[&key].to_vec();
        bytes[60 * 4096 + 100] ^= 1;
        all.insert(key, bytes.into());
    });
    assert_eq!(read(0, 20).await.unwrap(), written[20..=20]);
    assert!(remote.is_cached(partition(), &objects[0], written[21].offset));
    assert!(matches!(read(0, 60).await, Err(Error::Damaged { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_long_check_outlasts_a_short_outage_and_reports_a_long_one() {
    for (outage_s, is_ok) in [(25, true), (600, false)] {
        let bucket = memory();
        let (remote, objects, _) = cold(&bucket, (1, 4), 8).await;
        let pause = |_| SystemClock.sleep(Duration::from_secs(10));
        let check = remote.verify(partition(), &objects[0], &(0..u64::MAX), pause);
        let outage = async {
            for (seconds, errors) in [(15, 1.0), (outage_s - 5, 0.0)] {
                SystemClock.sleep(Duration::from_secs(seconds)).await;
                bucket.set_faults(Faults {
                    errors,
                    ..Faults::default()
                });
            }
        };
        assert_eq!(tokio::join!(check, outage).0.is_ok(), is_ok);
        assert!(remote.counters.downloaded_bytes.load(Relaxed) <= objects[0].bytes);
    }
}

#[tokio::test]
async fn a_directory_is_a_bucket() {
    let (dir, mut settings) = (tempfile::tempdir().unwrap(), RemoteSettings::default());
    settings.url = Some(BucketUrl::Directory(dir.path().join("new bucket")));
    let bucket = open(&settings, Patience::Short, None).unwrap().unwrap();
    assert_eq!(bucket.folders().await, Ok(Vec::new()));
    let remote = remote(Arc::clone(&bucket), 256 << 20);
    let written = entries(9, 1 << 20);
    let object = upload(&remote, 1, &written).await;
    assert!(read_all(&remote, &object, 4 << 20).await.unwrap() == written);

    remote.put("c/a", Bytes::from("abc")).await.unwrap();
    bucket.copy("c/a", "d/b").await.unwrap();
    assert_eq!(bucket.get("d/b", Some(1..9)).await.unwrap(), "bc");
    assert_eq!(bucket.get("d/b", Some(5..9)).await.unwrap(), "");
    let listed = bucket.list("d", Box::new(|_| true)).await.unwrap();
    assert_eq!(listed.keys().collect::<Vec<_>>(), ["d/b"]);
    assert_eq!(bucket.folders().await.unwrap().len(), 2);
    bucket
        .delete(vec!["d/x".into(), "d/b".into()])
        .await
        .unwrap();
    assert_eq!(
        bucket.get("d/b", None).await,
        Err(Error::Missing("d/b".into()))
    );
    assert_eq!(
        bucket.copy("d/b", "d/c").await,
        Err(Error::Missing("d/b".into()))
    );
}
