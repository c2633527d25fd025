//! Restores one topic into the running cluster. The **controller**, or a standalone broker:
//!
//! 1. stops its deletions in the bucket, and chooses a manifest;
//! 2. copies the topic's objects under a new topic id;
//! 3. checks by a listing that the copies exist, copies the ACLs that deny, and checks that it still is the controller;
//! 4. creates the topic with all its tiers in one commit.
//!
//! Before that commit no topic has the new id, so whatever an interruption leaves is garbage.

use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use sq_config::TopicOverrides;
use sq_meta::{OWNER_KEY, TopicId};
use sq_partition::metadata::{MAX_FACTOR_KEY, MetaError};
use sq_protocol::admin::restore::{Progress, RestoredTopic, TopicRestore};
use sq_storage::TopicName;

use super::copy::{Copier, Folder, accept};
use super::plan::Planned;
use super::points::{Points, topics};
use crate::tiering::Tiering;
use crate::topics::{CreateTopicError, MAX_TIERED_OBJECTS, NewTopic, TieredTopic, Topics};

/// Settings that would delete the restored records at once.
const RETENTION: [&str; 2] = ["retention.ms", "retention.bytes"];
const DELETE_ON_DISABLE: &str = "remote.log.delete.on.disable";

/// Gets each step of a restore.
pub(super) type Observer<'a> = &'a (dyn Fn(Progress) + Sync);

/// A topic whose objects are copied.
pub(super) struct Prepared {
    topic: TieredTopic,
    result: RestoredTopic,
}

impl Tiering {
    pub(crate) fn points(&self) -> Points<'_> {
        Points {
            remote: &self.remote,
            decoding: &self.decoding,
        }
    }

    fn live_topics(&self) -> Result<Arc<Topics>> {
        self.topics.upgrade().context("the broker is stopping")
    }

    /// Another controller would collect the copies as garbage.
    pub(super) fn check_controller(&self) -> Result<()> {
        self.live_topics()?;
        ensure!(
            self.meta.is_controller(),
            "the controller has changed, and no topic was created; run the command again"
        );
        Ok(())
    }

    /// Steps 1 to 3, which may be cancelled. The caller holds the deletions.
    pub(super) async fn prepare_topic(
        &self,
        request: &TopicRestore,
        folder: &Folder,
        observe: Observer<'_>,
    ) -> Result<Prepared> {
        let name = TopicName::new(&request.name).context("invalid name for the restored topic")?;
        ensure!(request.source.topic.is_some(), "name the topic to restore");
        self.meta.settle().await?;
        if self.meta.applied().topic_named(&name).is_some() {
            return Err(refusal(MetaError::TopicExists(name).into()));
        }
        self.check_writer().await?;
        let searching = |done, total| observe(Progress::Searching { done, total });
        let chosen = self.points().choose(&request.source, &searching).await?;
        let (number, manifest) = (chosen.number, chosen.manifest);
        let planned = topics(&manifest, &request.source).next();
        let mut planned = planned.context("the manifest lacks the topic")?;
        check_size(&planned, number)?;
        let (topic, max_factor) = new_topic(name, &planned)?;
        self.live_topics()?
            .check_restored(&topic)
            .map_err(refusal)?;

        let random = || self.meta.new_segment().id.0;
        planned.id = TopicId::from_random(u128::from(random()) << 64 | u128::from(random()));
        let copier = Copier {
            state: &manifest.state,
            source: folder,
            target: folder,
            allows_missing: request.allows_missing,
            salt: random(),
        };
        let copying = |done, total| observe(Progress::Copying { done, total });
        let lost = copier
            .copy(std::slice::from_mut(&mut planned), &copying)
            .await?;
        accept(&lost, request.allows_missing)?;
        self.check_writer().await?;
        check_copies(folder, &planned).await?;
        let topics = self.live_topics()?;
        let denials = topics.carry_denials(&planned.source.name, &topic.name, false);
        let denials = denials.await?;
        self.check_controller()?;
        Ok(Prepared {
            result: RestoredTopic {
                topic: request.name.clone(),
                source_topic: planned.source.name.to_string(),
                manifest: number,
                manifest_time_ms: manifest.time_ms,
                transactions: super::transactions::describe(&manifest),
                damaged_manifests: chosen.damaged,
                partitions: planned.describe(&request.name),
                lost,
                denials,
            },
            topic: TieredTopic {
                id: planned.id,
                topic,
                max_factor,
                tiers: planned.tiers,
                highest_epoch: manifest.state.highest_epoch().max(manifest.leader_epoch),
            },
        })
    }

    /// Step 4, which must not be cancelled.
    pub(super) async fn commit_topic(&self, prepared: Prepared) -> Result<RestoredTopic> {
        let Prepared { topic, result } = prepared;
        let created = self.live_topics()?.create_tiered(topic).await;
        created.map_err(|error| error.downcast().map_or_else(|other| other, refusal))?;
        tracing::info!(
            name = result.topic,
            source = result.source_topic,
            manifest = result.manifest,
            lost_ranges = result.lost.len(),
            "topic restored"
        );
        Ok(result)
    }
}

fn refusal(error: CreateTopicError) -> anyhow::Error {
    match error {
        CreateTopicError::Meta(MetaError::TopicExists(name)) => {
            anyhow::anyhow!("topic {name} already exists; give --as a name that is not in use")
        }
        CreateTopicError::Meta(MetaError::InDoubt(_)) => {
            anyhow::anyhow!("{error}; if the topic exists, it is complete")
        }
        error => anyhow::anyhow!("cannot create the topic: {error}"),
    }
}

fn check_size(planned: &Planned, manifest: u64) -> Result<()> {
    let name = &planned.source.name;
    match planned.objects() {
        0 => bail!(
            "manifest {manifest} has no records of topic {name}, which was empty or not tiered then; \
             find an earlier point with `sq restore --list --topic {name}`, and pass --manifest or --before"
        ),
        1..=MAX_TIERED_OBJECTS => Ok(()),
        count => bail!(
            "topic {name} has {count} objects, and a topic restore takes at most {MAX_TIERED_OBJECTS}; \
             restore the whole cluster into a new data directory instead"
        ),
    }
}

/// The source's settings, without those that delete records, and the factor that the topic grows to.
fn new_topic(name: TopicName, planned: &Planned) -> Result<(NewTopic, Option<usize>)> {
    let mut configs = planned.configs();
    let max_factor = configs
        .remove(MAX_FACTOR_KEY)
        .and_then(|factor| factor.parse().ok());
    configs.remove(DELETE_ON_DISABLE);
    configs.remove(OWNER_KEY);
    configs.extend(RETENTION.map(|key| (key.to_owned(), "-1".to_owned())));
    let topic = NewTopic {
        name,
        partitions: planned.tiers.len().try_into()?,
        overrides: TopicOverrides::from_stored(&configs)?,
    };
    Ok((topic, max_factor))
}

async fn check_copies(folder: &Folder, planned: &Planned) -> Result<()> {
    let stored = folder.list(Some(planned.id)).await?;
    for (id, tier) in planned.partitions() {
        for object in &tier.objects {
            let key = folder.key(id, object);
            ensure!(
                stored.get(&key) == Some(&object.bytes),
                "the copy {key} has left the bucket, and no topic was created; run the command again"
            );
        }
    }
    Ok(())
}
