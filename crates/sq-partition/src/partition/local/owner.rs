//! Checks that a directory holds this partition's log, before recovery changes anything in it.
//!
//! A segment header has no checksum and only the start of the topic's name. Where it leaves a doubt,
//! the segment ids in the metadata decide.

use std::path::Path;

use sq_meta::{MetaState, SegmentId};
use sq_sim::{DirEntry, FileSystem};
use sq_storage::TopicName;
use sq_storage::frame::SEGMENT_ID_POSITION;
use sq_storage::wal::segment::{SEGMENT_HEADER_LEN, SegmentHeader, SegmentName};

use crate::partition::{PartitionEnv, PartitionId};

pub(super) const REMEDY: &str = "stop the broker and move each partition directory to the topic that it belongs to; \
    see \"Another topic's files\" in sq/docs/recovery.md";

/// The name in the segment headers of a held topic.
pub(super) fn former_name(env: &PartitionEnv, id: &PartitionId) -> Option<TopicName> {
    env.metadata
        .as_ref()?
        .state()
        .former_name(&id.topic)
        .cloned()
}

/// Fails with the reason if the log in `directory`, which has `files`, must not be served as `id`.
pub(super) async fn check(
    env: &PartitionEnv,
    id: &PartitionId,
    directory: &Path,
    files: &[DirEntry],
) -> Result<(), String> {
    let Some(metadata) = &env.metadata else {
        return Ok(());
    };
    let twin = metadata.topic_in_directory_of(&id.topic);
    let names = || files.iter().filter_map(|f| SegmentName::parse(&f.name));
    // Recovery detects a single foreign file between the two, by its id.
    let (oldest, newest) = (names().min(), names().max());
    let mut is_own = false;
    for name in oldest.iter().chain(&newest.filter(|_| newest != oldest)) {
        let path = directory.join(name.file_name());
        if let Some(segment) = Identity::read(&*env.fs, &path).await {
            let checked = segment.check(&metadata.applied(), id, twin.is_some());
            checked.map_err(|reason| format!("{}: {reason}", path.display()))?;
            is_own = true;
        }
    }
    match twin {
        // Both topics would write to it.
        Some(twin) if !is_own => Err(format!(
            "topic {twin} also uses {}, because the disk ignores letter case; delete one of the two topics",
            directory.display()
        )),
        _ => Ok(()),
    }
}

/// What a segment file says about its partition.
struct Identity {
    header: SegmentHeader,
    id: SegmentId,
}

impl Identity {
    /// `None` if the file has no records or is unreadable, which recovery and reads report.
    async fn read(fs: &dyn FileSystem, path: &Path) -> Option<Self> {
        let file = fs.open_read_only(path).await.ok()?;
        let id_at = SEGMENT_HEADER_LEN + SEGMENT_ID_POSITION;
        let bytes = file.read_at(0, id_at + size_of::<u64>()).await.ok()?;
        let header = SegmentHeader::decode(bytes.get(..SEGMENT_HEADER_LEN)?).ok()?;
        let id = SegmentId(u64::from_be_bytes(bytes.get(id_at..)?.try_into().ok()?));
        (id.0 != 0).then_some(Self { header, id })
    }

    fn check(&self, state: &MetaState, id: &PartitionId, is_shared: bool) -> Result<(), String> {
        let lists = |topic: &sq_meta::Topic| {
            let chain = topic.partitions.get(id.partition as usize);
            chain.is_some_and(|chain| chain.find(self.id).is_some())
        };
        let is_listed = !is_shared && state.topic_named(&id.topic).is_some_and(|t| lists(t));
        let name = state.former_name(&id.topic).unwrap_or(&id.topic);
        let expected = SegmentHeader::new(name, id.partition);
        if let Err(error) = self.header.check_place(&expected) {
            // Releases up to 0.1.2 listed the segments of any log that they found.
            let is_other_case = self.header.topic != expected.topic
                && self.header.topic.eq_ignore_ascii_case(&expected.topic);
            let is_foreign = is_other_case || self.header.names_another_topic(&expected);
            return (is_listed && !is_foreign)
                .then_some(())
                .ok_or_else(|| error.to_string());
        }
        if is_listed || name.as_str().len() <= expected.topic.len() {
            return Ok(());
        }
        let mut alike = state.topics().filter(|topic| {
            topic.name != id.topic && SegmentHeader::new(&topic.name, id.partition) == expected
        });
        match alike.find(|topic| lists(topic)) {
            Some(owner) => Err(format!("the segment belongs to topic {}", owner.name)),
            None => Ok(()),
        }
    }
}
