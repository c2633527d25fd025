//! Tells a reset of offsets from the commits of a consumer that assigns its own partitions. Both lack membership.
//! Also tells the removal of a member from its own leave.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use kafka_protocol::messages::OffsetCommitRequest;
use parking_lot::Mutex;
use sq_protocol::table::AnyRequest;
use sq_sim::{Clock, Instant};

/// Such a consumer commits at least this often.
const INTERVAL: Duration = Duration::from_mins(5);
/// Beyond this, only groups are remembered, up to as many again.
const MAX_PARTITIONS: usize = 256;

/// The time and the offset of a connection's last commits, by the hash of a group or of one of its partitions.
/// The ids of its members have entries too.
#[derive(Debug, Default)]
pub(crate) struct Commits(Mutex<BTreeMap<u64, (Instant, i64)>>);

fn hash(key: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

impl Commits {
    /// Call it for each request. Whether that is a commit without membership that continues the earlier ones, or the
    /// leave of members that have used this connection.
    pub(crate) fn observe(&self, request: &AnyRequest, clock: &dyn Clock) -> bool {
        let member = match request {
            AnyRequest::OffsetCommit(r) => {
                return r.generation_id_or_member_epoch < 0
                    && self.are_continued_by(r, clock.now());
            }
            AnyRequest::LeaveGroup(r) => {
                let listed = r.members.iter().map(|member| &member.member_id);
                let mut ids = listed.chain(r.members.is_empty().then_some(&r.member_id));
                return ids
                    .all(|id| !id.is_empty() && self.0.lock().contains_key(&hash(id.as_str())));
            }
            AnyRequest::JoinGroup(r) => &r.member_id,
            AnyRequest::SyncGroup(r) => &r.member_id,
            AnyRequest::Heartbeat(r) => &r.member_id,
            _ => return false,
        };
        let last = &mut *self.0.lock();
        if last.len() >= 2 * MAX_PARTITIONS {
            last.clear();
        }
        last.insert(hash(member.as_str()), (clock.now(), 0));
        false
    }

    /// Whether a commit only moves on in partitions that the connection has committed recently.
    fn are_continued_by(&self, request: &OffsetCommitRequest, now: Instant) -> bool {
        let (last, group) = (&mut *self.0.lock(), request.group_id.as_str());
        if last.len() >= 2 * MAX_PARTITIONS {
            last.clear();
        }
        let before = last.insert(hash(group), (now, 0));
        let mut continues = before.is_some_and(|(at, _)| now < at + INTERVAL);
        for topic in &request.topics {
            for partition in &topic.partitions {
                let key = hash((group, topic.name.as_str(), partition.partition_index));
                if last.len() < MAX_PARTITIONS || last.contains_key(&key) {
                    let before = last.insert(key, (now, partition.committed_offset));
                    continues &=
                        before.is_some_and(|(_, offset)| offset <= partition.committed_offset);
                }
            }
        }
        continues
    }
}

#[test]
fn only_a_first_commit_or_a_lower_offset_looks_like_a_reset() {
    use kafka_protocol::messages::offset_commit_request::{
        OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    };
    use sq_sim::VirtualClock;

    let (clock, commits) = (VirtualClock::new(), Commits::default());
    let continues = |group: &'static str, index, offset| {
        let partition = OffsetCommitRequestPartition::default().with_partition_index(index);
        let topic = OffsetCommitRequestTopic::default()
            .with_partitions(vec![partition.with_committed_offset(offset)]);
        let mut request = OffsetCommitRequest::default().with_topics(vec![topic]);
        request.group_id.0 = group.into();
        commits.are_continued_by(&request, clock.now())
    };
    let all = [("a", 0, 900), ("a", 1, 5), ("b", 0, 1)];
    assert_eq!(
        all.map(|(group, index, offset)| continues(group, index, offset)),
        [false; 3]
    );
    assert_eq!(
        all.map(|(group, index, offset)| continues(group, index, offset + 1)),
        [true; 3]
    );
    assert!(!continues("a", 0, 900));
    clock.advance(INTERVAL);
    assert!(!continues("b", 0, 7));
    let resets = (0..10_000).filter(|index| !continues("c", index % 1000, (*index).into()));
    assert!(resets.count() <= MAX_PARTITIONS && !continues("d", 0, 0));
}
