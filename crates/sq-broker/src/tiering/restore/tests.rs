//! Restores of a whole broker from damaged, limited and read-only buckets.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sq_config::{HostPort, Settings};
use sq_meta::Operation;
use sq_protocol::admin::restore::{Loss, PointFilter, PointQuery};
use sq_protocol::batch::decoding::Decoding;
use sq_remote::{Bucket, Error, Faults, Filter, Listing, Manifest, MemoryBucket, Upload};
use sq_sim::{Clock, InMemoryFileSystem, SystemClock, TcpNetwork};
use sq_storage::journal::unjournaled;

use super::*;
use crate::broker::{Broker, BrokerEnv};
use crate::testing::{DIR, TestBroker, batch, broker_env, new_topic};

const SETTINGS: &str = "reserve_bytes = 0
retention_check_interval_ms = 1000
remote.upload_interval_ms = 1000
remote.manifest_interval_ms = 1000
remote.cache_bytes = 2048
topic.segment.bytes = 2048";
const KEEP_ALL: &str = "topic.retention.ms = -1";
const RECORDS: u64 = 60;

fn new_disk() -> InMemoryFileSystem {
    InMemoryFileSystem::with_clock(0, Arc::new(SystemClock))
}

fn new_bucket() -> MemoryBucket {
    MemoryBucket::new(0, Arc::new(SystemClock))
}

async fn start(disk: &InMemoryFileSystem, bucket: &MemoryBucket, more: &str) -> TestBroker {
    let mut settings = Settings::from_toml(&format!("{SETTINGS}\n{more}")).unwrap();
    (settings.data_dir, settings.inline_decoding) = (DIR.into(), true);
    let env = broker_env(disk, bucket.requests(), Arc::new(SystemClock));
    let (address, network) = (HostPort::new("localhost", 9092), Arc::new(TcpNetwork));
    let bucket = Some(Arc::new(bucket.clone()) as _);
    Broker::start(
        settings,
        address,
        BrokerEnv {
            network,
            bucket,
            ..env
        },
    )
    .await
    .unwrap()
}

/// The bucket of a broker that is gone. Its topic `t` has records from 1970, in objects of several blocks.
async fn backup() -> MemoryBucket {
    let (disk, bucket) = (new_disk(), new_bucket());
    let broker = start(&disk, &bucket, KEEP_ALL).await;
    let topic = broker.topics.create(new_topic("t")).await.unwrap();
    for _ in 0..2 {
        for _ in 0..RECORDS / 2 {
            topic.partitions()[0]
                .append(batch(None, 1, 150))
                .await
                .unwrap();
        }
        SystemClock.sleep(Duration::from_secs(5)).await;
    }
    disk.process_crash();
    broker.close().await;
    bucket
}

fn keys(bucket: &MemoryBucket, part: &str) -> Vec<String> {
    bucket.with_objects(|all| {
        all.keys()
            .filter(|key| key.contains(part))
            .cloned()
            .collect()
    })
}

fn change(bucket: &MemoryBucket, key: &str, edit: impl FnOnce(&mut Vec<u8>)) {
    bucket.with_objects(|all| {
        let mut bytes = all[key].to_vec();
        edit(&mut bytes);
        all.insert(key.to_owned(), bytes.into());
    });
}

fn change_manifest(bucket: &MemoryBucket, key: &str, edit: impl FnOnce(&mut Manifest)) {
    change(bucket, key, |bytes| {
        let mut manifest = Manifest::decode(bytes).unwrap();
        edit(&mut manifest);
        *bytes = manifest.encode().to_vec();
    });
}

fn restore_to(disk: &InMemoryFileSystem, bucket: impl Bucket + 'static) -> Restore {
    Restore {
        fs: unjournaled(Arc::new(disk.for_this_process())),
        clock: Arc::new(SystemClock),
        bucket: Arc::new(bucket),
        cluster_id: None,
        manifest: None,
        allows_missing: false,
    }
}

async fn run(restore: &Restore) -> Result<Restored, String> {
    let restored = restore
        .run(DIR.as_ref(), StdRng::seed_from_u64(99), &|_, _| {})
        .await;
    restored.map_err(|error| format!("{error:#}"))
}

/// The offsets of the records that a broker with these settings serves, after retention has run.
async fn served(disk: &InMemoryFileSystem, bucket: &MemoryBucket, settings: &str) -> BTreeSet<u64> {
    let broker = start(disk, bucket, settings).await;
    SystemClock.sleep(Duration::from_secs(5)).await;
    let partition = broker.topics.current().by_name("t").unwrap().partitions()[0].clone();
    let (reader, mut found) = (partition.wait_readable().await.unwrap(), BTreeSet::new());
    let mut next = reader.start_offset();
    while next < reader.high_watermark() {
        for stored in reader.read(next, 700).await.unwrap() {
            found.extend((!stored.is_empty()).then_some(stored.base_offset));
            next = stored.end_offset;
        }
    }
    found
}

fn all_but(lost: &[Loss]) -> BTreeSet<u64> {
    let ranges: Vec<_> = lost
        .iter()
        .map(|loss| loss.start_offset.unwrap()..loss.end_offset.unwrap())
        .collect();
    (0..RECORDS)
        .filter(|offset| !ranges.iter().any(|range| range.contains(offset)))
        .collect()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Quirk {
    NoCopy,
    CopiesLimited,
    CopyNotFound,
    CorruptCopies,
}

/// A store that cannot delete, and has a flaw in its copies.
#[derive(Debug)]
struct Limited(MemoryBucket, Quirk);

#[async_trait]
impl Bucket for Limited {
    fn upload(&self, key: &str) -> Box<dyn Upload> {
        self.0.upload(key)
    }

    async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, Error> {
        self.0.get(key, range).await
    }

    async fn list(&self, folder: &str, filter: Filter) -> Result<Listing, Error> {
        self.0.list(folder, filter).await
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        self.0.folders().await
    }

    async fn copy(&self, from: &str, to: &str) -> Result<(), Error> {
        let is_large = self.0.with_objects(|all| all[from].len() > 2500);
        match self.1 {
            Quirk::CopiesLimited if !is_large => self.0.copy(from, to).await,
            Quirk::NoCopy | Quirk::CopiesLimited => Err(Error::Failed("not implemented".into())),
            Quirk::CopyNotFound => Err(Error::Missing(from.into())),
            Quirk::CorruptCopies => {
                self.0.copy(from, to).await?;
                change(&self.0, to, |bytes| bytes[30] ^= 1);
                Ok(())
            }
        }
    }

    async fn delete(&self, _: Vec<String>) -> Result<(), Error> {
        Err(Error::Failed("not implemented".into()))
    }
}

#[tokio::test(start_paused = true)]
async fn every_lost_offset_is_named_and_no_other_is_lost() {
    let (bucket, disk) = (backup().await, new_disk());
    let objects = keys(&bucket, "/data/");
    let [flipped, missing, truncated, extended, ..] = &objects[..] else {
        panic!("{objects:?}");
    };
    change(&bucket, flipped, |bytes| bytes[1000] ^= 1);
    bucket.with_objects(|all| all.remove(missing));
    change(&bucket, truncated, |bytes| bytes.truncate(100));
    change(&bucket, extended, |bytes| bytes.push(0));
    let mut restore = restore_to(&disk, bucket.clone());
    let error = run(&restore).await.unwrap_err();

    restore.allows_missing = true;
    let restored = run(&restore).await.unwrap();
    assert_eq!(
        restored.missing_objects,
        [flipped, missing, truncated].map(String::as_str)
    );
    for loss in &restored.lost {
        assert!(
            error.contains(&loss.to_string()) && error.contains("--allow-missing"),
            "{error}"
        );
    }
    // Blocks have two records here, and the flipped bit costs one block.
    let (start, end) = (
        restored.lost[0].start_offset.unwrap(),
        restored.lost[0].end_offset.unwrap(),
    );
    assert_eq!(
        restored.lost[0].to_string(),
        format!(
            "t/0, offsets {start} to {}: {flipped} is damaged: a block does not match its checksum",
            start + 1
        )
    );
    assert!(start > 0 && end < restored.lost[1].start_offset.unwrap());
    assert_eq!(
        served(&disk, &bucket, KEEP_ALL).await,
        all_but(&restored.lost)
    );
}

#[tokio::test(start_paused = true)]
async fn a_repeated_restore_replaces_the_copies_that_were_damaged_meanwhile() {
    let (bucket, disk) = (backup().await, new_disk());
    let originals = keys(&bucket, "/data/");
    let taken = bucket
        .with_objects(|all| all.remove_entry(&originals[0]))
        .unwrap();
    run(&restore_to(&disk, bucket.clone())).await.unwrap_err();
    bucket.with_objects(|all| all.extend([taken]));
    let mut copies = keys(&bucket, "/data/");
    copies.retain(|key| !originals.contains(key));
    change(&bucket, &copies[0], |bytes| bytes[30] ^= 1);
    change(&bucket, &copies[1], Vec::clear);
    assert_eq!(
        run(&restore_to(&disk, bucket.clone())).await.unwrap().lost,
        []
    );
    assert_eq!(served(&disk, &bucket, KEEP_ALL).await, all_but(&[]));
}

#[tokio::test(start_paused = true)]
async fn a_store_need_not_copy_or_delete() {
    use Quirk::{CopiesLimited, CopyNotFound, CorruptCopies, NoCopy};
    for quirk in [NoCopy, CopiesLimited, CopyNotFound, CorruptCopies] {
        let (bucket, disk) = (backup().await, new_disk());
        run(&restore_to(&disk, Limited(bucket.clone(), quirk)))
            .await
            .unwrap();
        assert_eq!(
            served(&disk, &bucket, KEEP_ALL).await,
            all_but(&[]),
            "{quirk:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_source_is_only_read_if_the_new_cluster_has_another_bucket() {
    let (old, new, disk) = (backup().await, new_bucket(), new_disk());
    let before = old.with_objects(|all| all.clone());
    let source = Source {
        bucket: Arc::new(old.clone()),
        before_ms: None,
    };
    let restore = restore_to(&disk, new.clone());
    Box::pin(restore.run_from(
        source,
        DIR.as_ref(),
        StdRng::seed_from_u64(99),
        &|_, _| {},
        &|_| {},
    ))
    .await
    .unwrap();
    assert_eq!(served(&disk, &new, KEEP_ALL).await, all_but(&[]));
    assert!(old.with_objects(|all| *all == before));
}

#[tokio::test(start_paused = true)]
async fn only_damage_to_the_newest_manifest_leads_to_an_older_one() {
    let bucket = backup().await;
    let newest = keys(&bucket, "/manifests/").pop().unwrap();
    let number: u64 = newest.rsplit('/').next().unwrap().parse().unwrap();
    let intact = bucket.with_objects(|all| all.clone());
    let attempt = async |manifest| {
        let restore = Restore {
            manifest,
            ..restore_to(&new_disk(), bucket.clone())
        };
        let restored = run(&restore).await;
        bucket.with_objects(|all| all.clone_from(&intact));
        restored.map(|restored| (restored.manifest, restored.damaged_manifests))
    };
    // The header, the snapshot's version, and its content.
    for position in [8, 27, 100] {
        change(&bucket, &newest, |bytes| bytes[position] ^= 64);
        assert_eq!(attempt(None).await, Ok((number - 1, vec![number])));
    }
    change(&bucket, &newest, Vec::clear);
    assert!(
        attempt(Some(number))
            .await
            .unwrap_err()
            .contains("is damaged")
    );
    change(&bucket, &newest, |bytes| {
        bytes[5] = 2;
        let checksum = crc32fast::hash(&bytes[..18]);
        bytes[18..22].copy_from_slice(&checksum.to_be_bytes());
    });
    assert!(attempt(None).await.unwrap_err().contains("later version"));

    bucket.set_faults(Faults {
        errors: 0.02,
        corrupt_reads: 0.2,
        ..Faults::default()
    });
    for _ in 0..sq_sim::test_scale(10, 40) {
        let outcome = attempt(None).await;
        assert!(
            outcome.is_err() || outcome == Ok((number, Vec::new())),
            "{outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn defaults_travel_with_the_backup_and_unknown_ones_keep_every_record() {
    let recorded = BTreeMap::from([("topic.retention.ms".to_owned(), "-1".to_owned())]);
    for defaults in [recorded, BTreeMap::new()] {
        let (bucket, disk) = (backup().await, new_disk());
        change_manifest(
            &bucket,
            keys(&bucket, "/manifests/").last().unwrap(),
            |manifest| {
                let record = Operation::RecordDefaults(defaults.clone());
                Arc::make_mut(&mut manifest.state).execute(&record).unwrap();
            },
        );
        let restored = run(&restore_to(&disk, bucket.clone())).await.unwrap();
        assert_eq!(restored.has_source_defaults, !defaults.is_empty());
        assert_eq!(restored.defaults["topic.retention.ms"], "-1");
        assert_eq!(served(&disk, &bucket, "").await, all_but(&[]));
    }
}

#[test]
fn a_cluster_passes_on_its_quotas_its_settings_and_the_longest_retention_of_a_broker() {
    use sq_meta::{EntityName, OverrideChange, Scope};
    let change = |scope, set: &[(&str, &str)]| OverrideChange {
        set: set
            .iter()
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect(),
        ..OverrideChange::new(scope)
    };
    let (ms, bytes) = ("topic.retention.ms", "topic.retention.bytes");
    let [group, user] = [
        change(Scope::Group("g".into()), &[("a", "1")]),
        change(
            Scope::Client(Some(EntityName::Default), None),
            &[("b", "1.0")],
        ),
    ];
    let stored = [
        change(Scope::Cluster, &[(ms, "50"), (bytes, "-1")]),
        change(
            Scope::Broker(sq_meta::BrokerId(1)),
            &[(ms, "90"), ("log_level", "debug")],
        ),
        change(
            Scope::Broker(sq_meta::BrokerId(2)),
            &[(ms, "70"), (bytes, "5")],
        ),
        group.clone(),
        user.clone(),
    ];
    let mut state = sq_meta::MetaState::default();
    for change in &stored {
        state.execute(&change.clone().into()).unwrap();
    }
    assert_eq!(super::directory::overrides(&state), stored);
    let register = sq_meta::Operation::RegisterMember {
        broker: sq_meta::Broker {
            id: sq_meta::BrokerId(1),
            incarnation: 1,
            host: "a".into(),
            port: 1,
            rack: None,
        },
        directory: uuid::Uuid::from_u128(1),
        peer_address: "a:2".into(),
    };
    state.execute(&register).unwrap();
    let cluster = change(Scope::Cluster, &[(ms, "90"), (bytes, "-1")]);
    assert_eq!(super::directory::overrides(&state), [cluster, group, user]);
}

#[tokio::test(start_paused = true)]
async fn points_are_found_by_time_and_listed_in_pages_also_after_a_clock_was_set_back() {
    let bucket = backup().await;
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let shared: Arc<dyn Bucket> = Arc::new(bucket.clone());
    let (_, remote) = choose_cluster(&shared, None, &clock).await.unwrap();
    let newest = keys(&bucket, "/manifests/").pop().unwrap();
    let mut manifest = bucket.with_objects(|all| Manifest::decode(&all[&newest]).unwrap());
    bucket.with_objects(BTreeMap::clear);
    for number in 1..=300 {
        manifest.time_ms = if number == 200 { 5 } else { number * 10 };
        bucket.with_objects(|all| all.insert(remote.keys.manifest(number), manifest.encode()));
    }
    change(&bucket, &remote.keys.manifest(7), |bytes| bytes[8] ^= 1);
    let points = Points {
        remote: &remote,
        decoding: &Decoding::inline(),
    };
    for (before_ms, expected) in [
        (2501, Some(250)),
        (2500, Some(249)),
        (100, Some(200)),
        (5, None),
    ] {
        let filter = PointFilter {
            topic: Some("t".into()),
            before_ms: Some(before_ms),
            manifest: None,
        };
        let chosen = points.choose(&filter, &|_, _| {}).await;
        assert_eq!(chosen.ok().map(|chosen| chosen.number), expected);
    }

    bucket.set_faults(Faults {
        max_delay: Duration::from_millis(200),
        ..Faults::default()
    });
    let (mut pages, mut next) = (Vec::new(), Some(u64::MAX));
    while let Some(below) = next {
        let (filter, limit) = (PointFilter::default(), usize::MAX);
        let page = points
            .list(
                &PointQuery {
                    filter,
                    below,
                    limit,
                },
                &*clock,
            )
            .await
            .unwrap();
        next = page.next;
        pages.push(page);
    }
    let listed = pages
        .iter()
        .flat_map(|page| &page.points)
        .map(|point| point.manifest);
    assert!(listed.eq((1..=300).rev().filter(|number| *number != 7)));
    assert!(pages.len() > 1 && pages.iter().flat_map(|page| &page.damaged).eq(&[7]));
}
