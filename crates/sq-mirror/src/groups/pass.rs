//! One pass over the groups that this broker coordinates: it reads their offsets, takes a checkpoint, and stores them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use kafka_protocol::messages::metadata_response::MetadataResponseTopic;
use sq_coordinator::group::{CopiedOffsets, GroupOffsets, LocalGroup};
use sq_meta::{EvidenceChange, Mirror, MirrorPhase, Scope};
use sq_protocol::admin::mirror::GroupsStatus;
use sq_util::quote::quote;
use uuid::Uuid;

use super::checkpoints::Checkpoint;
use super::compare::Theirs;
use super::read::{self, Position, Refused};
use crate::context::{Context, describe};
use crate::filter::{Filter, Selection};
use crate::host::Shards;
use crate::peers;
use crate::source::{Offsets, Source};

/// The most groups whose ids a mirror stores. For others, their copied offsets show that they were followed.
const MAX_FOLLOWED: usize = 100_000;
const IDS_PER_CHANGE: usize = 5_000;

pub(super) struct Group {
    shard: u32,
    is_listed: bool,
    pub(super) theirs: Theirs,
    /// An offset of it that lies beyond the source's end, with its partition.
    pub(super) beyond_end: Option<String>,
}

#[derive(Default)]
pub(super) struct Pass {
    pub(super) groups: BTreeMap<String, Group>,
    /// A selected group that has offsets in an open transaction, in a topic that is being promoted.
    pub(super) unstable: Option<String>,
    /// The last error of a group, and whether a retry might clear any.
    pub(super) error: Option<anyhow::Error>,
    pub(super) may_recover: bool,
}

impl Pass {
    /// Reads the selected groups that the source lists or that were followed. A promotion passes the groups that have offsets
    /// here, and gets those and the unselected ones too.
    pub(super) async fn read(
        cx: &Context,
        source: &mut Source,
        shards: &Shards,
        local: Option<&BTreeMap<String, LocalGroup>>,
    ) -> Result<Self> {
        let (config, host) = (cx.mirror()?.config.clone(), &cx.env.host);
        let (filter, followed) = (
            Filter::of_groups(&config)?,
            Arc::clone(&cx.evidence().groups),
        );
        let listed = read::list(&cx.env, source, &config).await?;
        let names: Vec<_> = listed.keys().map(String::as_str).collect();
        let is_filter_suspect = local.is_some() && !filter.unmatched(&names).is_empty();
        let own = local.into_iter().flat_map(BTreeMap::keys);
        let ids: BTreeSet<_> = listed.keys().chain(&*followed).chain(own).collect();
        let mut pass = Self::default();
        for id in ids {
            let (selection, listed) = (filter.selection(id), listed.get(id).copied());
            let is_share = listed.map(|listed| listed.is_share);
            let is_share = is_share.or_else(|| Some(local?.get(id)?.is_share)) == Some(true);
            let is_wanted = selection == Selection::Selected || local.is_some();
            let shard = host.shard_of(id, shards.count);
            let Some(shard) = shard.filter(|shard| is_wanted && shards.led.contains(shard)) else {
                continue;
            };
            let theirs = Theirs {
                selection,
                is_filter_suspect,
                is_share,
                is_followed: listed.is_some() || followed.contains(id),
                has_members: listed.is_some_and(|listed| listed.has_members),
                offsets: Ok(CopiedOffsets::new()),
            };
            let group = Group {
                shard,
                is_listed: listed.is_some(),
                theirs,
                beyond_end: None,
            };
            let offsets = read::offsets(source, id, listed, is_share).await?;
            pass.add(cx, (id, group), offsets)?;
        }
        Ok(pass)
    }

    fn add(
        &mut self,
        cx: &Context,
        (id, mut group): (&str, Group),
        offsets: Result<Vec<Position>>,
    ) -> Result<()> {
        let is_needed = group.theirs.is_followed && group.theirs.selection == Selection::Selected;
        match offsets {
            Ok(offsets) => {
                let is_stable = group.select(&*cx.mirror()?, offsets, starts_at_end(cx, id));
                if is_needed && !is_stable {
                    self.unstable = Some(quote(id));
                }
            }
            Err(error) => {
                group.theirs.offsets = Err(describe(&error));
                if is_needed {
                    self.fail(error);
                }
            }
        }
        self.groups.insert(id.to_owned(), group);
        Ok(())
    }

    fn fail(&mut self, error: anyhow::Error) {
        self.may_recover |= !error.is::<Refused>();
        self.error = Some(error);
    }

    fn selected(&self) -> impl Iterator<Item = (&String, &Group, &CopiedOffsets)> {
        let all = self.groups.iter();
        let all = all.filter(|(_, group)| group.theirs.selection == Selection::Selected);
        all.filter_map(|(id, group)| Some((id, group, group.theirs.offsets.as_ref().ok()?)))
    }

    /// Fails unless the source reports the end of every selected partition.
    pub(super) async fn checkpoint(&self, cx: &Context, source: &mut Source) -> Result<Checkpoint> {
        let (at_ms, mut offsets) = (
            cx.env.clock.wall_ms(),
            BTreeMap::<_, Arc<GroupOffsets>>::new(),
        );
        for (id, group, copied) in self.selected().filter(|(.., copied)| !copied.is_empty()) {
            let copied = copied.iter().map(|(key, (offset, _))| (*key, *offset));
            Arc::make_mut(offsets.entry(group.shard).or_default())
                .insert(id.clone(), copied.collect());
        }
        let ends = selected_ends(cx, source).await?;
        Ok(Checkpoint {
            at_ms,
            offsets,
            ends,
        })
    }

    /// Stores the offsets, and which groups are followed.
    pub(super) async fn store(&mut self, cx: &Context) -> Result<()> {
        self.record_followed(cx).await?;
        let (mut status, mut error) = (GroupsStatus::default(), None);
        for (id, group, offsets) in self.selected().filter(|(.., offsets)| !offsets.is_empty()) {
            let copy = (id.clone(), offsets.clone());
            let copied = cx
                .env
                .host
                .copy_offsets(group.shard, copy, group.theirs.is_share)
                .await;
            let id = quote(id);
            if group.theirs.has_members {
                status.active_at_source.insert(id.clone());
            }
            match copied.with_context(|| format!("cannot store the offsets of group {id:?}")) {
                Ok(true) => drop(status.copied.insert(id)),
                Ok(false) => drop(status.moved.insert(id)),
                Err(cause) => error = Some(cause),
            }
        }
        let unread = self
            .groups
            .iter()
            .filter(|(_, group)| group.theirs.offsets.is_err() && group.theirs.is_followed);
        status.unknown = unread.map(|(id, _)| quote(id)).collect();
        cx.progress.lock().groups = Some(status);
        error.map_or(Ok(()), Err)
    }

    async fn record_followed(&self, cx: &Context) -> Result<()> {
        let followed = Arc::clone(&cx.evidence().groups);
        let (mut room, mut changes) = (MAX_FOLLOWED.saturating_sub(followed.len()), Vec::new());
        for (id, group, offsets) in self.selected() {
            if followed.contains(id) {
                changes.extend((offsets.is_empty() && !group.is_listed).then_some((id, false)));
            } else if !offsets.is_empty() && room > 0 && quote(id) == *id {
                room -= 1;
                changes.push((id, true));
            }
        }
        for chunk in changes.chunks(IDS_PER_CHANGE) {
            let [added, removed] = [true, false].map(|wanted| {
                let ids = chunk.iter().filter(|(_, is_added)| *is_added == wanted);
                ids.map(|(id, _)| (*id).clone()).collect()
            });
            cx.record(EvidenceChange::Groups(added, removed)).await?;
        }
        Ok(())
    }
}

impl Group {
    /// Keeps the offsets in the topics that are being copied. Returns whether none is missing that a promotion needs.
    fn select(&mut self, mirror: &Mirror, found: Vec<Position>, starts_at_end: bool) -> bool {
        let (mut offsets, mut is_stable) = (CopiedOffsets::new(), true);
        for at in found {
            let Some((name, listed)) = mirror.topics.get_key_value(at.topic.as_str()) else {
                continue;
            };
            let (promotion, index) = (mirror.promotion_of(name), at.partition.cast_unsigned());
            if listed.phase != MirrorPhase::Copying || promotion.is_some_and(|p| p.request.force) {
                continue;
            }
            is_stable &= !at.is_pending || promotion.is_none();
            let end = listed.ends.get(&index).map(|end| end.cast_signed());
            let offset = match end {
                // After a failure, the source's offsets may refer to other records.
                _ if at.is_pending || listed.failures.contains_key(&index) => continue,
                Some(end) if at.offset > end => {
                    self.beyond_end = Some(format!(
                        "{name}/{index}: its offset {} is beyond the source's end, so it resumes at {end}",
                        at.offset
                    ));
                    end
                }
                _ if at.offset >= 0 => at.offset,
                // sq reports the backlog of a partition that a share group has not read.
                Some(end) if at.lag > 0 => (end - at.lag).max(0),
                // Kafka stores a share group's start with its first acknowledgement. A later first fetch would skip records.
                Some(end) if starts_at_end => end,
                _ => continue,
            };
            offsets.insert((listed.id.uuid(), at.partition), (offset, at.metadata));
        }
        self.theirs.offsets = Ok(offsets);
        is_stable
    }
}

/// Whether a share group has Kafka's default for `share.auto.offset.reset`.
fn starts_at_end(cx: &Context, id: &str) -> bool {
    let state = cx.env.state();
    let own = state.overrides().of(&Scope::Group(id.to_owned()));
    own.get("group.share_auto_offset_reset")
        .is_none_or(|reset| reset == "latest")
}

fn name_of(topic: &MetadataResponseTopic) -> &str {
    topic.name.as_ref().map_or("", |name| name.as_str())
}

/// The source's end in each partition that the mirror copies or is about to copy. One that has failed or is skipped is left
/// out, because it would hold back the checkpoints of all groups.
async fn selected_ends(cx: &Context, source: &mut Source) -> Result<Offsets> {
    let mirror = Mirror::clone(&*cx.mirror()?);
    let filter = Filter::of_topics(&mirror.config)?;
    let mut topics = source.topics(&cx.env, &mirror.config, None).await?;
    let open = mirror
        .topics
        .iter()
        .filter(|(_, topic)| !topic.phase.is_promoted());
    let mut unlisted: BTreeSet<_> = open.map(|(name, _)| name.as_str()).collect();
    topics.retain(|topic| {
        let name = name_of(topic);
        unlisted.remove(name)
            || !mirror.topics.contains_key(name) && !topic.is_internal && filter.selects(name)
    });
    let is_listed = |topic: &MetadataResponseTopic| mirror.topics.contains_key(name_of(topic));
    if !topics.iter().all(is_listed) {
        let skipped = peers::skipped_topics(cx).await;
        topics.retain(|topic| is_listed(topic) || !skipped.contains(&quote(name_of(topic))));
    }
    let is_other = |ours: Uuid, theirs: Uuid| !ours.is_nil() && !theirs.is_nil() && ours != theirs;
    for topic in &mut topics {
        match mirror.topics.get(name_of(topic)) {
            // Its partitions are not the copy's.
            Some(listed) if is_other(listed.source_id, topic.topic_id) => topic.partitions.clear(),
            Some(listed) => (topic.partitions).retain(|p| {
                !listed
                    .failures
                    .contains_key(&p.partition_index.cast_unsigned())
            }),
            None => {}
        }
    }
    let hidden = source
        .hidden(&cx.env, &mirror.config, &Vec::from_iter(unlisted))
        .await?;
    ensure!(hidden.is_empty(), "the source hides a mirrored topic");
    source
        .all_offsets(&topics, sq_client::request::LATEST)
        .await
}
