//! Inputs and outputs shared by the group state machines.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::IpNet;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::{JoinGroupResponse, SyncGroupResponse};
use kafka_protocol::protocol::StrBytes;
use rand::RngExt;
use rand::rngs::StdRng;
use sq_config::GroupConfig;
use sq_util::quote::quote;
use uuid::Uuid;

use super::record::{Identity, Record, Viewer};

/// Limit on the member metadata and assignments of one group. They must fit one log record.
pub(super) const MAX_GROUP_BYTES: usize = 32 << 20;

/// Limit on group, member, instance and protocol names. Old protocol versions, in which other
/// clients may ask for them, have 16-bit string lengths.
pub const MAX_ID_BYTES: usize = 32_767;

/// Estimated fixed cost of a group or a member.
pub(super) const ENTRY_BYTES: usize = 512;

/// Estimated fixed cost of an offset, an assigned partition or a name in a list.
pub(super) const ITEM_BYTES: usize = 96;

/// A topic id and a partition index.
pub(super) type TopicPartition = (Uuid, i32);

/// A topic as groups see it.
#[derive(Clone, Copy, Debug)]
pub struct TopicInfo<'a> {
    pub id: Uuid,
    pub name: &'a str,
    pub partitions: i32,
}

/// An immutable view of the user topics.
pub trait Catalog: Send + Sync {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>>;
    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>>;
    fn all(&self) -> Vec<TopicInfo<'_>>;
    /// Whether a topic that the other methods do not show may return.
    fn is_held(&self, _id: Uuid) -> bool {
        false
    }
    /// The topics that were deleted and have returned, each with the number of its last return.
    fn returned(&self) -> Vec<(Uuid, u64)> {
        Vec::new()
    }
    /// Whether a position with this leader epoch is from another topic of that name.
    fn was_absent_in(&self, _id: Uuid, _leader_epoch: i32) -> bool {
        false
    }
    /// Whether a switch has moved the topic's groups to another cluster, whose offsets then always count.
    fn is_standby(&self, _id: Uuid) -> bool {
        false
    }
    /// Whether ACLs limit the topics that a regular expression selects.
    fn is_restricted(&self) -> bool {
        false
    }
    /// The address ranges in which a principal may see other topics than elsewhere.
    fn named_hosts(&self, _principal: &str) -> BTreeSet<IpNet> {
        BTreeSet::new()
    }

    fn is_visible(&self, _viewer: &Viewer, _topic: &str) -> bool {
        true
    }
}

/// The sender of a request.
#[derive(Clone, Debug, Default)]
pub struct Client {
    pub id: String,
    pub host: String,
    pub principal: String,
    /// The API version of the request.
    pub version: i16,
}

impl Client {
    /// Tools expect Java's rendering of an address.
    pub fn host_of(address: std::net::IpAddr) -> String {
        format!("/{}", address.to_canonical())
    }
}

/// A member that has left a consumer group. The names are shortened as for the log.
#[derive(Debug)]
pub struct Departure {
    pub group: String,
    /// Member id, client id and host.
    pub member: [String; 3],
    pub timed_out: bool,
}

/// Identifies a `JoinGroup` or `SyncGroup` request until it is answered.
pub type Ticket = u64;

/// Asks for a pattern to be matched against the topics from number `from` on.
#[derive(Debug)]
pub struct MatchJob {
    pub group_id: String,
    pub pattern: Arc<str>,
    pub from: u64,
    pub(super) topics_version: u64,
}

/// The result of matching a pattern against a run of topics.
#[derive(Debug, Default)]
pub struct Matches {
    pub topics: Vec<Uuid>,
    /// The number after that of the run's last topic.
    pub next_number: u64,
    /// Whether the run ended with the newest topic.
    pub is_complete: bool,
}

impl Matches {
    pub fn none_from(next_number: u64) -> Self {
        Self {
            topics: Vec::new(),
            next_number,
            is_complete: true,
        }
    }
}

/// The first matches of the pattern in a request, or why it is invalid. `None` if there is none.
pub type CheckedPattern = Option<Result<Matches, String>>;

/// The effects of a transition. Responses may be sent only once the records are durable.
#[derive(Debug, Default)]
pub struct Effects {
    pub records: Vec<Record>,
    pub joins: Vec<(Ticket, JoinGroupResponse)>,
    pub syncs: Vec<(Ticket, SyncGroupResponse)>,
    pub matches: Vec<MatchJob>,
    pub departures: Vec<Departure>,
    pub rebalances: u64,
}

/// The environment of one transition.
pub struct Context<'a> {
    pub config: &'a GroupConfig,
    /// `config` with the overrides of one group.
    pub config_of: &'a dyn Fn(&str) -> GroupConfig,
    /// Monotonic time, for timeouts.
    pub now_ms: u64,
    /// Unix time to store. If clocks disagree, the latest.
    pub wall_ms: u64,
    /// Unix time for offset retention. If clocks disagree, the earliest.
    pub expiry_ms: u64,
    /// The running time for which a deletion or a reset can be undone.
    pub undo_window_ms: u64,
    pub topics: &'a dyn Catalog,
    /// Changes whenever `topics` does.
    pub topics_version: u64,
    /// The part of the broker's group memory that the group's user may still take.
    pub free_bytes: usize,
    /// What an admitted member may take to finish its work, even if nothing is free.
    pub finishing_bytes: usize,
    pub rng: &'a mut StdRng,
    pub effects: Effects,
}

impl Context<'_> {
    pub(super) fn new_member_id(&mut self, prefix: &str) -> String {
        let (prefix, _) = prefix.split_at(prefix.floor_char_boundary(255));
        let id = uuid::Builder::from_random_bytes(self.rng.random()).into_uuid();
        format!("{prefix}-{id}")
    }

    pub(super) fn note_departure(&mut self, group: &str, member: &Identity, timed_out: bool) {
        let [group, member, client, host] = [
            group,
            &member.member_id,
            &member.client_id,
            &member.client_host,
        ]
        .map(quote);
        let what = if timed_out { "timed out" } else { "left" };
        tracing::info!(?group, ?member, ?client, host, "group member {what}");
        let member = [member, client, host];
        self.effects.departures.push(Departure {
            group,
            member,
            timed_out,
        });
    }

    /// Marks the request as one that finishes a member's work: a step of a rebalance, or a commit.
    pub(super) fn allow_finishing(&mut self) {
        self.free_bytes = self.free_bytes.max(self.finishing_bytes);
    }

    /// The bytes by which a group whose members use `used` bytes may grow.
    pub(super) fn room(&self, used: usize) -> usize {
        self.free_bytes.min(MAX_GROUP_BYTES.saturating_sub(used))
    }

    /// Takes `growth` from the free memory, if it fits the group's [`room`](Self::room).
    pub(super) fn admit(&mut self, used: usize, growth: usize) -> Result<(), ResponseError> {
        if growth > self.room(used) {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        self.free_bytes -= growth;
        Ok(())
    }
}

/// Copies a string into a response.
pub(super) fn wire(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// The wire error code of a result.
pub fn error_code(result: Result<(), ResponseError>) -> i16 {
    result.err().map_or(0, |error| error.code())
}
