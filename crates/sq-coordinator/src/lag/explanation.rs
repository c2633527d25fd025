//! Puts a diagnosis into words.

use std::fmt::{self, Display, Formatter};

use sq_protocol::admin::lag::{Basis, Departures, GroupLag, Obstacle, PartitionLag};
use sq_util::quote::{quote, shell_word};
use sq_util::words::counted;

use super::cause::{Cause, Diagnosis, Row, age_ms, catch_up_ms, keeps_leaving, share, sums};

/// A timestamp is mentioned if it is this much older than its record's append.
const OTHER_TIMESTAMP_MS: u64 = 60_000;

/// A time in its two largest units.
fn time(ms: u64) -> String {
    match ms / 1_000 {
        s @ ..60 => format!("{s}s"),
        s @ ..3_600 => format!("{}m {}s", s / 60, s % 60),
        s @ ..172_800 => format!("{}h {}m", s / 3_600, s / 60 % 60),
        s => format!("{}d {}h", s / 86_400, s / 3_600 % 24),
    }
}

/// Two rates in the unit that shows the lower one well.
fn rates(read_per_hour: u64, appended_per_hour: u64) -> String {
    let (divisor, unit) = match read_per_hour {
        36_000.. => (3_600, "second"),
        600.. => (60, "minute"),
        _ => (1, "hour"),
    };
    let (read, appended) = (read_per_hour / divisor, appended_per_hour / divisor);
    format!(
        "{} per {unit} while {appended} arrive",
        counted(read, "record")
    )
}

/// A command in backticks. Its operand may begin with a hyphen.
fn command(name: &str, operand: &str, flags: &str) -> String {
    match shell_word(operand) {
        word if operand.starts_with('-') => format!("`{name}{flags} -- {word}`"),
        word => format!("`{name} {word}{flags}`"),
    }
}

/// A flag with a value that may begin with a hyphen.
fn topic_flag(topic: &str) -> String {
    let separator = if topic.starts_with('-') { '=' } else { ' ' };
    format!(" --topic{separator}{topic}")
}

fn client(id: &str, host: &str) -> String {
    format!("{:?} on {}", quote(id), host.trim_start_matches('/'))
}

fn leaving(all: &Departures) -> String {
    let (verb, advice) = if all.timed_out {
        (
            "timed out",
            "whether it crashes, pauses or loses its connection",
        )
    } else {
        (
            "left",
            "whether it restarts, or polls less often than its max.poll.interval.ms",
        )
    };
    format!(
        "Client {} has {verb} {} in {}, and each time its partitions wait for a rebalance. Check in its log {advice}.",
        client(&all.client, &all.host),
        counted(all.count, "time"),
        time(all.first_age_ms),
    )
}

/// What a group has missed, and how to get it back.
pub fn explain_missed(group: &GroupLag) -> Option<String> {
    let all = group.rows().filter_map(|(_, row)| row.missed);
    let totals = group.totals();
    let (records, ago) = (
        counted(totals.missed, "record"),
        time(totals.missed_age_ms?),
    );
    let text = format!(
        "The group has missed {records}, most recently {ago} ago, because retention or a trim overtook it."
    );
    let recoverable: u64 = all.clone().map(|missed| missed.recoverable).sum();
    if recoverable == 0 {
        return Some(text + " They are no longer stored.");
    }
    let limit = all.filter_map(|missed| missed.held_ms).min();
    let limit = limit.map_or_default(|ms| format!(", for at most another {}", time(ms)));
    let undo = command("sq group undo", &group.id, " --missed --yes");
    Some(format!(
        "{text} {recoverable} can still be read{limit}: {undo} brings them back and rewinds the group."
    ))
}

impl Diagnosis<'_> {
    fn owner(&self, row: &PartitionLag) -> String {
        let owner = self.group.owner(row);
        owner.map_or("its consumer".to_owned(), |[_, id, host]| {
            format!("client {}", client(id, host))
        })
    }

    fn write_healthy(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self.row {
            Some((_, row)) => write!(
                f,
                "The group keeps up: its oldest unread record has waited {}.",
                time(age_ms(row))
            )?,
            None => f.write_str("The group has read everything.")?,
        }
        let mut fetched = self
            .group
            .rows()
            .filter(|(_, row)| row.basis == Basis::LastFetch);
        if let Some((topic, _)) = fetched.next() {
            write!(
                f,
                " It commits no offsets in {topic}, so only what it is fetching there counts."
            )?;
        }
        Ok(())
    }

    fn write_distance(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let lagging = self.group.rows().filter(|(_, row)| row.age_ms.is_some());
        let Some((_, oldest)) = lagging.max_by_key(|(_, row)| row.age_ms) else {
            return Ok(());
        };
        let records = self.group.totals().lag;
        let records = records.map_or_default(|lag| format!("{} and ", counted(lag, "record")));
        write!(f, "The group is {records}{} behind", time(age_ms(oldest)))?;
        if let Some(ms) = oldest
            .timestamp_age_ms
            .filter(|ms| *ms > age_ms(oldest) + OTHER_TIMESTAMP_MS)
        {
            write!(f, " ({} by the record's timestamp)", time(ms))?;
        }
        match catch_up_ms(self.group).filter(|ms| *ms > 0) {
            Some(ms) => write!(f, ", and will catch up in {}. ", time(ms)),
            None => f.write_str(". "),
        }
    }

    /// The causes that lie outside the consumers.
    fn obstacle(&self, (topic, row): Row<'_>) -> String {
        let (partition, owner) = (row.partition, self.owner(row));
        match row.obstacle {
            Some(Obstacle::Transaction { offset, open_ms }) => format!(
                "A transaction has been open for {} at offset {offset} of {topic}/{partition}, and a read_committed consumer waits for its end. \
                 Fix its producer, or find it with `sq transaction list` and end it with `sq transaction abort ID`.",
                time(open_ms)
            ),
            Some(Obstacle::Quota) => format!(
                "A quota holds back the fetches of {owner}. Find it with `sq quota list`, and raise it with `sq quota set`."
            ),
            Some(Obstacle::Unreadable) => format!(
                "The record at offset {} of {topic}/{partition} is damaged. Unless a replica repairs it, {} shows what can be given up.",
                row.position,
                command(
                    "sq topic skip-damage",
                    topic,
                    &format!(" --partition {partition}")
                )
            ),
            Some(Obstacle::Unavailable) | None => {
                let rows = self
                    .group
                    .rows()
                    .filter(|(_, row)| row.obstacle == Some(Obstacle::Unavailable));
                let others = Some(rows.count() - 1).filter(|others| *others > 0);
                let others = others.map_or_default(|others| {
                    format!(", nor for {}", counted(others, "other partition"))
                });
                format!(
                    "No leader answers for {topic}/{partition}{others}. Start the brokers that `sq cluster status` shows as down."
                )
            }
        }
    }

    /// The causes that lie in who is a member.
    fn membership(&self, (topic, row): Row<'_>) -> String {
        let group = self.group;
        match self.cause {
            Cause::Rebalancing => {
                "Its members are rebalancing. If that lasts, look for one that has stopped polling, and restart it.".to_owned()
            }
            Cause::Unassigned => format!(
                "No member is assigned {topic}/{}. If the group no longer reads that topic, run {}.",
                row.partition,
                command("sq group delete-offsets", &group.id, &topic_flag(topic))
            ),
            _ => {
                let commit = group.totals().commit_age_ms;
                let commit = commit.map_or_default(|ms| format!(", and its last commit was {} ago", time(ms)));
                let delete = command("sq group delete", &group.id, "");
                format!("It has no members{commit}. Start its consumers, or if it is no longer used, run {delete}.")
            }
        }
    }

    /// The causes that keep a position from moving.
    fn stall(&self, (topic, row): Row<'_>) -> String {
        let (partition, position, owner) = (row.partition, row.position, self.owner(row));
        let stalled = time(row.trend.unwrap_or_default().stalled_ms);
        match self.cause {
            Cause::Stuck => {
                let flags = format!(" --partition {partition} --from {position} -n 1");
                let show = command("sq consume", topic, &flags);
                let flags = format!(
                    "{} --partition {partition} --to-offset {}",
                    topic_flag(topic),
                    position + 1
                );
                let skip = command("sq group reset", &self.group.id, &flags);
                format!(
                    "In {topic}/{partition}, {owner} has been stuck at offset {position} for {stalled}. See its log, and the record with {show}. \
                     Fix the consumer, or stop the group and skip that record with {skip}."
                )
            }
            Cause::NotCommitting => format!(
                "In {topic}/{partition}, {owner} keeps fetching but has committed nothing for {stalled}, nor has any other member. \
                 Make the application commit, or check whether it hangs while its client fetches ahead."
            ),
            Cause::AwaitingCommit => format!(
                "The group keeps fetching, but has not committed in {topic}/{partition} for {stalled}. That is normal if it commits rarely."
            ),
            _ => format!(
                "The cause is unknown so far, because {topic}/{partition} has not been watched for long enough. Ask again in a minute."
            ),
        }
    }

    /// The causes for which a position moves too slowly.
    fn slowness(&self, (topic, row): Row<'_>) -> String {
        let all = self.group.topics.get(topic).map_or(&[][..], Vec::as_slice);
        let (members, partitions) = (self.group.members.len(), all.len());
        let (_, sum) = sums(all.iter()).unwrap_or_default();
        let pace = rates(sum.consumed_per_hour, sum.appended_per_hour);
        let grow = command("sq topic alter", topic, " --partitions N");
        if self.cause == Cause::HotPartition {
            let ((own, total), trend) = (share(row, all), row.trend.unwrap_or_default());
            format!(
                "{topic}/{} gets {}% of the topic's records, and {} reads {}. More members do not help, so spread the keys more evenly.",
                row.partition,
                own.saturating_mul(100) / total.max(1),
                self.owner(row),
                rates(trend.consumed_per_hour, trend.appended_per_hour),
            )
        } else if self.cause == Cause::IdleMembers {
            format!(
                "It reads {pace}, and leaves {} of its {members} members idle, because {topic} has only {}. Add partitions with {grow}, which moves keys to other partitions.",
                self.group.idle_members,
                counted(partitions, "partition"),
            )
        } else if members < partitions {
            format!(
                "It reads {pace}. To go faster, add consumers, up to the {partitions} partitions of {topic}."
            )
        } else {
            format!(
                "It reads {pace}, with a member for each partition. To go faster, speed up the consumers, or add both members and partitions with {grow}."
            )
        }
    }
}

impl Display for Diagnosis<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        use Cause as C;
        let leaving = keeps_leaving(self.group).map_or_default(leaving);
        let why = match (self.cause, self.row) {
            (C::MemberLeaving, None) => {
                return write!(f, "The group has never committed. {leaving}");
            }
            (C::None, _) | (_, None) => return self.write_healthy(f),
            (C::AwaitingCommit, Some(row)) => return f.write_str(&self.stall(row)),
            (C::MemberLeaving, _) => leaving,
            (C::Unavailable | C::Unreadable | C::Quota | C::OpenTransaction, Some(row)) => {
                self.obstacle(row)
            }
            (C::NoMembers | C::Rebalancing | C::Unassigned, Some(row)) => self.membership(row),
            (C::Stuck | C::NotCommitting | C::Unknown, Some(row)) => self.stall(row),
            (C::HotPartition | C::IdleMembers | C::TooSlow | C::CatchingUp, Some(row)) => {
                self.slowness(row)
            }
        };
        self.write_distance(f)?;
        f.write_str(&why)
    }
}
