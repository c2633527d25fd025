//! Decides why a group is behind.

use std::collections::{BTreeMap, BTreeSet};

use sq_protocol::admin::lag::{Departures, GroupLag, Obstacle, PartitionLag, Trend};

use crate::group::SHARE;

/// A record may wait this long, or for two commit intervals, before the group is behind. Clients commit every five seconds.
const BEHIND_MS: u64 = 10_000;
/// Fetched records may wait this long for a commit. Kafka Connect commits once a minute.
const COMMIT_MS: u64 = 70_000;
/// Fewer departures of one client may be restarts, and fewer advances say little of a commit interval.
const REPEATED: u64 = 3;
/// A hot partition gets this many times the mean of the others.
const HOT_FACTOR: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// The group is not behind.
    None,
    /// Nor is it here, as far as its fetches show.
    AwaitingCommit,
    Unavailable,
    Unreadable,
    MemberLeaving,
    NoMembers,
    Quota,
    OpenTransaction,
    Rebalancing,
    Unassigned,
    Stuck,
    NotCommitting,
    HotPartition,
    IdleMembers,
    TooSlow,
    CatchingUp,
    Unknown,
}

impl Cause {
    /// As the commands and the metrics name it. `None` for a group that is not behind.
    pub const fn name(self) -> Option<&'static str> {
        Some(match self {
            Self::None | Self::AwaitingCommit => return None,
            Self::Unavailable => "unavailable",
            Self::Unreadable => "unreadable",
            Self::MemberLeaving => "member-leaving",
            Self::NoMembers => "no-members",
            Self::Quota => "quota",
            Self::OpenTransaction => "open-transaction",
            Self::Rebalancing => "rebalancing",
            Self::Unassigned => "unassigned",
            Self::Stuck => "stuck",
            Self::NotCommitting => "not-committing",
            Self::HotPartition => "hot-partition",
            Self::IdleMembers => "idle-members",
            Self::TooSlow => "too-slow",
            Self::CatchingUp => "catching-up",
            Self::Unknown => "unknown",
        })
    }
}

/// A partition with its topic.
pub(super) type Row<'a> = (&'a str, &'a PartitionLag);

/// It displays as sentences with the evidence and the remedy.
#[derive(Clone, Copy, Debug)]
pub struct Diagnosis<'a> {
    pub cause: Cause,
    pub(super) group: &'a GroupLag,
    /// The partition that shows the cause best. `None` if none does.
    pub(super) row: Option<Row<'a>>,
}

/// `None` for a share group, a group that reads no topic, and a report of offsets alone.
pub fn diagnose(group: &GroupLag) -> Option<Diagnosis<'_>> {
    if group.protocol == SHARE || group.time_ms.is_none() {
        return None;
    }
    // A member that never gets to commit starts over each time, so its fetches show no progress.
    let starts_over = keeps_leaving(group).is_some() && group.totals().commit_age_ms.is_none();
    let (cause, row) = match decide(group) {
        _ if starts_over => (Cause::MemberLeaving, None),
        Some((cause, row)) => (cause, Some(row)),
        None if group.topics.is_empty() => return None,
        None => (Cause::None, None),
    };
    Some(Diagnosis { cause, group, row })
}

/// The time until the partitions that are behind have no lag, at the present rates. `None` if one never gets there.
pub fn catch_up_ms(group: &GroupLag) -> Option<u64> {
    // A member works through its partitions in turn, so they count together.
    let (behind_ms, mut by_owner) = (behind_ms(group), BTreeMap::<_, Vec<_>>::new());
    for (_, row) in group.rows() {
        row.lag?;
        by_owner.entry(row.owner).or_default().push(row);
    }
    by_owner.retain(|_, rows| rows.iter().any(|row| age_ms(row) >= behind_ms));
    by_owner.into_values().try_fold(0, |worst_ms, rows| {
        let (lag, sum) = sums(rows.into_iter())?;
        let gain = sum.consumed_per_hour.checked_sub(sum.appended_per_hour)?;
        Some(
            lag.saturating_mul(3_600_000)
                .checked_div(gain)?
                .max(worst_ms),
        )
    })
}

/// The lag and the rates of some partitions together.
pub(super) fn sums<'a>(mut rows: impl Iterator<Item = &'a PartitionLag>) -> Option<(u64, Trend)> {
    rows.try_fold((0_u64, Trend::default()), |(lag, mut sum), row| {
        let trend = row.trend?;
        sum.appended_per_hour = sum
            .appended_per_hour
            .saturating_add(trend.appended_per_hour);
        sum.consumed_per_hour = sum
            .consumed_per_hour
            .saturating_add(trend.consumed_per_hour);
        Some((lag.saturating_add(row.lag?), sum))
    })
}

fn trend(row: &PartitionLag) -> Trend {
    row.trend.unwrap_or_default()
}

pub(super) fn age_ms(row: &PartitionLag) -> u64 {
    row.age_ms.unwrap_or(trend(row).stalled_ms)
}

/// The age from which an unread record makes the group behind.
fn behind_ms(group: &GroupLag) -> u64 {
    let usual = group.rows().map(|(_, row)| trend(row).usual_stall_ms);
    BEHIND_MS.max(2 * usual.max().unwrap_or(0))
}

/// A client that has left several times, and is not overdue for the next.
pub(super) fn keeps_leaving(group: &GroupLag) -> Option<&Departures> {
    group.departures.iter().find(|all| {
        let span_ms = all.first_age_ms.saturating_sub(all.last_age_ms);
        all.count >= REPEATED && all.last_age_ms <= 2 * span_ms / (all.count - 1)
    })
}

fn decide(group: &GroupLag) -> Option<(Cause, Row<'_>)> {
    let with = |obstacle| group.rows().find(|(_, row)| row.obstacle == Some(obstacle));
    if let Some(row) = with(Obstacle::Unavailable) {
        return Some((Cause::Unavailable, row));
    } else if let Some(row) = with(Obstacle::Unreadable) {
        return Some((Cause::Unreadable, row));
    }
    let mut lagging: Vec<_> = group.rows().filter(|(_, row)| row.lag > Some(0)).collect();
    lagging.sort_by_key(|(_, row)| std::cmp::Reverse((age_ms(row), row.lag)));
    let (oldest, behind_ms) = (*lagging.first()?, behind_ms(group));
    let is_abandoned =
        group.members.is_empty() && !group.rows().any(|(_, row)| row.is_self_assigned);
    lagging.retain(|(_, row)| age_ms(row) >= behind_ms);
    let cause = match () {
        () if lagging.is_empty() && !is_abandoned => Cause::None,
        () if keeps_leaving(group).is_some() => Cause::MemberLeaving,
        () if is_abandoned => Cause::NoMembers,
        () => return explain_behind(group, &lagging, behind_ms),
    };
    Some((cause, oldest))
}

/// `behind` has the oldest first.
fn explain_behind<'a>(
    group: &'a GroupLag,
    behind: &[Row<'a>],
    behind_ms: u64,
) -> Option<(Cause, Row<'a>)> {
    let obstacle = |row: &Row<'a>| match row.1.obstacle? {
        Obstacle::Quota => Some((Cause::Quota, *row)),
        Obstacle::Transaction { open_ms, .. } if open_ms >= BEHIND_MS => {
            Some((Cause::OpenTransaction, *row))
        }
        _ => None,
    };
    if let Some(found) = behind.iter().find_map(obstacle) {
        return Some(found);
    }
    let oldest = *behind.first()?;
    if !group.members.is_empty() && group.state != "Stable" {
        return Some((Cause::Rebalancing, oldest));
    }
    let is_read = |(_, row): &Row<'_>| row.owner.is_some() || row.is_self_assigned;
    let (read, unassigned): (Vec<Row<'_>>, Vec<_>) = behind.iter().copied().partition(is_read);
    let found = explain_pace(group, &read, behind_ms);
    // Offsets that are left over from another subscription must not hide a cause in the present one.
    let left_over = unassigned.first().map(|row| (Cause::Unassigned, *row));
    found
        .filter(|(cause, _)| cause.name().is_some())
        .or(left_over)
        .or(found)
}

/// For partitions that have a consumer, and nothing in its way.
fn explain_pace<'a>(
    group: &'a GroupLag,
    behind: &[Row<'a>],
    behind_ms: u64,
) -> Option<(Cause, Row<'a>)> {
    if let Some(row) = behind.iter().find(|(_, row)| row.trend.is_none()) {
        return Some((Cause::Unknown, *row));
    }
    let is_moving = |row: &PartitionLag| {
        let Trend {
            consumed_per_hour,
            stalled_ms,
            is_fetching,
            ..
        } = trend(row);
        let commits_rarely = is_fetching && stalled_ms < COMMIT_MS && was_behind_before_stall(row);
        // One that was up to date at its last advance has just stopped.
        let is_slow = stalled_ms < behind_ms && age_ms(row) >= stalled_ms + behind_ms;
        consumed_per_hour > 0 && (is_slow || commits_rarely)
    };
    // A partition may wait while its owner works through another one.
    let busy: BTreeSet<_> = behind
        .iter()
        .filter(|(_, row)| is_moving(row))
        .map(|(_, row)| row.owner)
        .collect();
    let (moving, stalled): (Vec<Row<'_>>, Vec<_>) = behind
        .iter()
        .copied()
        .partition(|(_, row)| busy.contains(&row.owner));
    let stall = stalled
        .first()
        .map(|row| (explain_stall(group, row.1, behind_ms), *row));
    let worst = moving.into_iter().max_by_key(|(_, row)| row.lag);
    let slowness = worst.map(|row @ (topic, partition)| {
        let cause = match () {
            () if group
                .topics
                .get(topic)
                .is_some_and(|all| is_hot(partition, all)) =>
            {
                Cause::HotPartition
            }
            () if group.idle_members > 0 => Cause::IdleMembers,
            () if catch_up_ms(group).is_some() => Cause::CatchingUp,
            () => Cause::TooSlow,
        };
        (cause, row)
    });
    stall
        .filter(|(cause, _)| matches!(cause, Cause::Stuck | Cause::NotCommitting))
        .or(slowness)
        .or(stall)
}

/// A client fetches ahead of its application, so fetches alone do not tell a stuck one from one that commits rarely.
fn explain_stall(group: &GroupLag, row: &PartitionLag, behind_ms: u64) -> Cause {
    let (own, rows) = (trend(row), || group.rows().map(|(_, row)| row));
    let is_overdue = own.stalled_ms >= COMMIT_MS.max(behind_ms);
    let others_commit_often = rows().any(|other| {
        trend(other).advances as u64 >= REPEATED && trend(other).stalled_ms < BEHIND_MS
    });
    let has_committed = group
        .totals()
        .commit_age_ms
        .is_some_and(|age_ms| age_ms < own.stalled_ms / 2);
    match () {
        () if own.stalled_ms >= behind_ms
            && (!own.is_fetching || others_commit_often && has_committed) =>
        {
            Cause::Stuck
        }
        () if is_overdue && has_committed => Cause::Stuck,
        () if is_overdue => Cause::NotCommitting,
        () if own.is_fetching && !was_behind_before_stall(row) => Cause::AwaitingCommit,
        () => Cause::Unknown,
    }
}

fn was_behind_before_stall(row: &PartitionLag) -> bool {
    age_ms(row) > trend(row).stalled_ms + COMMIT_MS
}

/// A partition's share of its topic's new records, or of the stored ones if there are none.
pub(super) fn share(row: &PartitionLag, all: &[PartitionLag]) -> (u64, u64) {
    let is_written = all.iter().any(|row| trend(row).appended_per_hour > 0);
    let weight = |row: &PartitionLag| match row.range {
        _ if is_written => trend(row).appended_per_hour,
        range => range.map_or(0, |(start, end)| end.saturating_sub(start)),
    };
    (
        weight(row),
        all.iter().map(weight).fold(0, u64::saturating_add),
    )
}

fn is_hot(row: &PartitionLag, all: &[PartitionLag]) -> bool {
    let (own, total) = share(row, all);
    (total - own)
        .checked_div(all.len() as u64 - 1)
        .is_some_and(|mean| own / HOT_FACTOR > mean)
}
