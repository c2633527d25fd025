//! The checks on a tiered cluster's objects, and its backup and restore.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::RngExt;
use rand::seq::IndexedRandom;
use sq_meta::MetaState;
use sq_remote::{Keys, Manifest, ObjectKey};
use sq_sim::{Clock, Stop};

use crate::bucket::{CRASHING, DOWNLOADS, HEALTHY, Request, SharedBucket};
use crate::client::{Client, TopicPartition, events, retry};
use crate::consumer::Consumer;
use crate::history::{PARTITIONS, TABLE, TRIMMED_TABLE};
use crate::host::Turmoil;
use crate::invariants::{archived, partitions};
use crate::workload::Workload;
use crate::world::World;

/// What the last check of the bucket saw.
#[derive(Default)]
pub(crate) struct Checked {
    /// The metadata revision and the number of objects.
    version: (u64, usize),
    /// The keys that each manifest lists.
    manifests: BTreeMap<Bytes, Vec<String>>,
}

/// The keys of the objects that the metadata lists.
fn listed(state: &MetaState, cluster_id: &str) -> Vec<String> {
    let keys = Keys::new(cluster_id);
    let tiers = partitions(state).filter_map(|id| Some((id, state.tier(id)?)));
    let objects = tiers.flat_map(|(id, tier)| {
        let all = tier.objects.iter().chain(&tier.state);
        all.map(move |object| ObjectKey::of(id, object))
    });
    objects.map(|key| keys.object(key)).collect()
}

impl World {
    fn bucket(&mut self) -> Result<&mut SharedBucket> {
        self.bucket.as_mut().context("no bucket")
    }

    pub(crate) fn inject_into_bucket(&mut self) {
        let compacted = [TABLE, TRIMMED_TABLE].map(|table| self.chain(table).map(|(id, _)| id));
        let Some(bucket) = &mut self.bucket else {
            return;
        };
        bucket.inject();
        if bucket.rng.random_ratio(1, 4) {
            let keys = Keys::new(&self.cluster_id);
            bucket.corrupt(&listed(&self.state, &self.cluster_id), |key| {
                let key = keys.parse_object(key);
                key.is_some_and(|key| compacted.contains(&Some(key.partition)))
            });
        }
    }

    /// Crashes the host that has reached the crash point.
    pub(crate) fn crash_at_request(&mut self) -> Result<()> {
        let Some(host) = CRASHING.take() else {
            return Ok(());
        };
        let rng = &mut self.bucket()?.rng;
        let stop = *Stop::ALL.choose(rng).context("no stop")?;
        let down_for = Duration::from_millis(rng.random_range(0..1000));
        self.crash(host, stop, down_for)
    }

    /// Every listed object exists, and no offset lies between the bucket and the brokers' copy.
    pub(crate) fn check_bucket(&mut self) -> Result<()> {
        let (Some(bucket), state, checked) = (&self.bucket, &*self.state, &mut self.checked) else {
            return Ok(());
        };
        bucket.objects.with_objects(|objects| {
            let version = (state.revision(), objects.len());
            if std::mem::replace(&mut checked.version, version) == version {
                return Ok(());
            }
            let check = |lister: &str, keys: &[String]| {
                let missing = keys.iter().find(|key| !objects.contains_key(*key));
                ensure!(
                    missing.is_none(),
                    "safety: {lister} lists {missing:?}, which is not in the bucket"
                );
                Ok(())
            };
            check("the metadata", &listed(state, &self.cluster_id))?;
            for (key, bytes) in objects.iter() {
                if let Some((cluster_id, _)) = key.split_once("/manifests/") {
                    if !checked.manifests.contains_key(bytes) {
                        let keys = listed(&Manifest::decode(bytes)?.state, cluster_id);
                        checked.manifests.insert(bytes.clone(), keys);
                    }
                    check(key, checked.manifests.get(bytes).context("no manifest")?)?;
                }
            }
            check_tiers(state)
        })
    }

    /// Whether the bucket has every record that a client has seen.
    fn is_uploaded(&self) -> bool {
        let history = self.workload.history.borrow();
        let plain = [0, 1].map(|index| (events(index), self.workload.end(index)));
        let others = PARTITIONS.map(|partition| (partition, history.end(partition)));
        plain.into_iter().chain(others).all(|(partition, end)| {
            let tier = self
                .chain(partition)
                .and_then(|(id, _)| self.state.tier(id));
            tier.map_or(0, |tier| tier.end()).cast_signed() >= end
        })
    }

    /// The unlisted objects, except those that their tier could still commit.
    fn orphans(&self) -> BTreeSet<String> {
        let (keys, mut found) = (Keys::new(&self.cluster_id), BTreeSet::new());
        let is_old = |key: ObjectKey| {
            let tier = self.state.tier(key.partition);
            tier.is_none_or(|tier| key.sequence < tier.sequence)
        };
        if let Some(bucket) = &self.bucket {
            found = (bucket.objects).with_objects(|objects| objects.keys().cloned().collect());
        }
        for key in listed(&self.state, &self.cluster_id) {
            found.remove(&key);
        }
        found.retain(|key| keys.parse_object(key).is_some_and(is_old));
        found
    }

    /// After healing, uploads catch up, reads use the bucket, and orphans are deleted.
    pub(crate) fn verify_tiering(&mut self) -> Result<()> {
        self.wait_for("uploads to catch up", Self::is_uploaded)?;
        let has_left_brokers = |world: &Self| {
            let chain = world.chain(events(0));
            chain.is_some_and(|(id, chain)| world.state.start_offsets(id, chain.log_start).1 > 0)
        };
        // A wrong clock can make the records look young for weeks.
        if !self.workload.history.borrow().had_wrong_clock {
            self.wait_for("local retention", has_left_brokers)?;
        }
        let orphans = self.orphans();
        if has_left_brokers(self) {
            self.spawn(|workload| workload.consume(0));
            self.join("a read from the bucket")?;
            ensure!(DOWNLOADS.get() > 0, "liveness: nothing was downloaded");
        }
        for _ in 0..300 {
            if self.orphans().is_disjoint(&orphans) {
                break;
            }
            self.run_for(Duration::from_millis(200))?;
        }
        let left = &self.orphans() & &orphans;
        ensure!(left.is_empty(), "liveness: {left:?} were not deleted");
        tracing::info!(downloads = DOWNLOADS.get(), "the bucket is up to date");
        Ok(())
    }

    /// Backs the cluster up, destroys every disk, and starts a new cluster from the bucket.
    pub(crate) fn restore(&mut self) -> Result<()> {
        use Request::{Copy, Delete, Get, List};
        self.bucket()?.make_unreliable();
        self.spawn(back_up);
        self.join("the backup")?;
        self.workload.note_restore(&self.state);
        self.destroy_cluster()?;
        let first = self.host(0)?;
        first.is_restoring.set(true);
        self.bucket()?.crash_at(&[Copy, Copy, Delete, Get, List]);
        self.restart(0)?;
        // Each attempt reads every copy back, and unlike S3's client this bucket retries no request.
        // A large restore therefore needs the errors to end.
        let until = self.sim.elapsed() + Duration::from_secs(10);
        self.wait_for("the first attempts to restore", |world| {
            !first.is_restoring.get() || world.sim.elapsed() >= until
        })?;
        self.bucket()?.objects.set_faults(HEALTHY);
        self.wait_for("the restore", |_| !first.is_restoring.get())?;
        self.bucket()?.make_unreliable();
        let stop = Stop::ALL.choose(&mut self.bucket()?.rng);
        self.crash(0, *stop.context("no stop")?, Duration::ZERO)?;
        if self.has_applications {
            for table in [TABLE, TRIMMED_TABLE] {
                self.spawn(|workload| scan_twice(workload, table));
            }
        }
        (1..self.hosts.len()).try_for_each(|index| self.restart(index))?;
        self.wait_for("the restored cluster to start", |world| {
            world.hosts.iter().all(|host| host.broker().is_some())
        })?;
        // Until then, the loss of one disk would lose data.
        self.wait_for("the restored partitions to get three replicas", |world| {
            let chains = world.state.topics().flat_map(|topic| &topic.partitions);
            let live = chains
                .flat_map(|chain| chain.chain())
                .map(|link| link.segment);
            let mut all = live.chain(archived(&world.state).map(|sealed| &sealed.segment));
            all.all(|segment| segment.replicas.len() == 3)
        })
    }
}

fn check_tiers(state: &MetaState) -> Result<()> {
    for id in partitions(state) {
        let chain = state.partition(id).context("no such partition")?;
        let (_, local_start) = state.start_offsets(id, chain.log_start);
        if let Some(last) = state.tier(id).and_then(|tier| tier.objects.last()) {
            ensure!(
                local_start <= last.end,
                "safety: the brokers have {id:?} from {local_start}, but the bucket only to {}",
                last.end
            );
        }
    }
    Ok(())
}

/// Reads a restored table while only the bucket has it. The second scan finds a deleted key that
/// has returned.
async fn scan_twice(workload: Rc<Workload>, table: TopicPartition) -> Result<()> {
    let mut consumer = Consumer::new(workload, table);
    consumer.scan().await?;
    consumer.scan().await.map(drop)
}

/// Does what `sq backup` does.
async fn back_up(workload: Rc<Workload>) -> Result<()> {
    let mut client = workload.client();
    let request = retry!(client.write_manifest()).manifest;
    let (mut wanted, mut uploaded) = (0, BTreeSet::new());
    let mut clients: Vec<_> = (0..workload.hosts)
        .map(|host| Client::new(workload.hosts, host))
        .collect();
    while wanted == 0 || uploaded.len() < wanted {
        for client in &mut clients {
            // A host may be gone for good.
            let Ok(uploads) = client.upload(request).await else {
                continue;
            };
            let counts = uploads.topics.iter().map(|(_, count)| *count as usize);
            wanted = wanted.max(counts.sum());
            let done = uploads.led.into_iter();
            let done = done.filter(|status| status.uploaded >= status.acknowledged);
            uploaded.extend(done.map(|status| (status.topic, status.partition)));
        }
        Turmoil.sleep(Duration::from_millis(100)).await;
    }
    let backup = retry!(client.write_manifest());
    tracing::info!("backed up: {backup:?}");
    Ok(())
}
