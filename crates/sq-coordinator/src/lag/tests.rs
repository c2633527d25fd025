//! Plays applications second by second, and asks what an operator would.

use std::collections::BTreeMap;

use sq_protocol::admin::lag::GroupLag;
use uuid::Uuid;

use super::messages::{Answer, FetchPosition, Fetcher, Found, Log};
use super::*;
use crate::group::{Commit, Departure, GroupSummary, Missed};

const TOPIC: Uuid = Uuid::from_u128(1);
const EPOCH_MS: u64 = 1 << 40;

/// A partition of `t`, and the member that reads it.
#[derive(Clone, Debug)]
struct Lane {
    /// Per second.
    written: u64,
    processed: u64,
    /// 0 for never.
    commit_seconds: u64,
    /// How far the client fetches ahead of the application.
    buffer: u64,
    owner: Option<usize>,
    is_throttled: bool,
    is_offline: bool,
    /// The first offset of an open transaction, and its second.
    open: Option<(u64, u64)>,
    /// The second in which each record was appended.
    records: Vec<u64>,
    start: u64,
    position: u64,
    committed: Option<(u64, u64)>,
    missed: Missed,
}

impl Lane {
    fn end(&self) -> u64 {
        self.records.len() as u64
    }

    fn stable(&self) -> u64 {
        self.open.map_or(self.end(), |(offset, _)| offset)
    }
}

struct App {
    lanes: Vec<Lane>,
    members: usize,
    second: u64,
    tracker: Tracker,
    departures: RecentDepartures,
}

fn member(index: usize) -> [String; 3] {
    [
        format!("m{index}"),
        format!("c{index}"),
        "/10.0.0.1".to_owned(),
    ]
}

impl App {
    /// A healthy one with a member for each of three partitions, after `change` to each.
    fn new(change: impl Fn(&mut Lane)) -> Self {
        let lanes = (0..3).map(|index| {
            let mut lane = Lane {
                written: 100,
                processed: 1_000,
                commit_seconds: 5,
                buffer: 100_000,
                owner: Some(index),
                is_throttled: false,
                is_offline: false,
                open: None,
                records: Vec::new(),
                start: 0,
                position: 0,
                committed: Some((0, 0)),
                missed: Missed::default(),
            };
            change(&mut lane);
            lane
        });
        Self {
            lanes: lanes.collect(),
            members: 3,
            second: 0,
            tracker: Tracker::default(),
            departures: RecentDepartures::default(),
        }
    }

    /// Returns the causes that were named meanwhile, without repeats.
    fn run(&mut self, seconds: u64) -> Vec<&'static str> {
        let mut causes = Vec::new();
        for _ in 0..seconds {
            self.second += 1;
            for (phase, lane) in (0..).step_by(17).zip(&mut self.lanes) {
                lane.records.extend((0..lane.written).map(|_| self.second));
                lane.position = lane.stable().min(lane.position + lane.processed);
                let is_due = (self.second + phase).checked_rem(lane.commit_seconds) == Some(0);
                if is_due
                    && lane
                        .committed
                        .is_none_or(|(offset, _)| offset != lane.position)
                {
                    lane.committed = Some((lane.position, self.second));
                }
            }
            // Out of step with the commits.
            if self.second.is_multiple_of(2) {
                causes.extend(diagnose(&self.report()).unwrap().cause.name());
            }
        }
        causes.dedup();
        causes
    }

    fn summary(&self) -> GroupSummary {
        let mut group = GroupSummary {
            id: "g".to_owned(),
            state: if self.members > 0 { "Stable" } else { "Empty" }.to_owned(),
            members: (0..self.members).map(member).collect(),
            subscribes: true,
            ..GroupSummary::default()
        };
        for (partition, lane) in (0..).zip(&self.lanes) {
            if let Some(owner) = lane.owner.filter(|owner| *owner < self.members) {
                group
                    .owners
                    .entry("t".into())
                    .or_default()
                    .push((partition, owner));
            }
            if let Some((offset, second)) = lane.committed {
                group
                    .offsets
                    .entry("t".into())
                    .or_default()
                    .push((partition, offset));
                let commit = Commit {
                    time_ms: EPOCH_MS + second * 1_000,
                    is_without_membership: lane.owner.is_none(),
                    missed: lane.missed.clone(),
                    ..Commit::default()
                };
                group
                    .commits
                    .insert((TOPIC, partition.cast_signed()), commit);
            }
        }
        group
    }

    fn facts(&self) -> Facts {
        let mut facts = Facts::new(vec![TopicFacts {
            name: "t".to_owned(),
            id: TOPIC,
            retention_ms: Some(1_000_000),
            retention_bytes: None,
            partitions: vec![PartitionFacts::default(); self.lanes.len()],
        }]);
        let mut answer = Answer::default();
        for (partition, lane) in (0..).zip(&self.lanes).filter(|(_, lane)| !lane.is_offline) {
            answer.logs.push(Log {
                topic: 0,
                partition,
                start: lane.start,
                end: lane.end(),
                stable: Some(lane.stable()),
                open_ms: lane.open.map_or(0, |(_, at)| (self.second - at) * 1_000),
            });
            let [_, client_id, host] = member(lane.owner.unwrap_or(9));
            let next = lane.stable().min(lane.position + lane.buffer);
            answer.fetchers.push(Fetcher {
                client_id,
                host,
                is_open: true,
                reads_committed: true,
                is_throttled: lane.is_throttled,
                positions: vec![FetchPosition {
                    partition,
                    next,
                    ..FetchPosition::default()
                }],
            });
        }
        facts.add(answer);
        facts
    }

    fn report(&mut self) -> GroupLag {
        let (group, facts, now_ms) = (self.summary(), self.facts(), self.second * 1_000);
        let mut survey = self.tracker.survey(now_ms, &group, &facts);
        for ((_, partition), evidence) in survey.count_missed(EPOCH_MS + now_ms) {
            let lane = &mut self.lanes[usize::try_from(partition).unwrap()];
            lane.missed =
                lane.missed
                    .clone()
                    .after(lane.committed.unwrap().0, &evidence, EPOCH_MS + now_ms);
        }
        let found = survey.reads(true).map(|(_, read)| {
            let second =
                self.lanes[read.partition as usize].records[usize::try_from(read.offset).unwrap()];
            let found = Found {
                read,
                first_record: read.offset,
                end: read.offset + 1,
                has_more: true,
                records: 1,
                append_time_ms: Some(EPOCH_MS + second * 1_000),
                ..Found::default()
            };
            (read, found)
        });
        let found: BTreeMap<_, _> = found.collect();
        survey.add_found(now_ms, &found);
        self.tracker.keep_reads(&survey);
        let departures = self.departures.by_group(EPOCH_MS + now_ms).remove("g");
        survey.report(Some(EPOCH_MS + now_ms), departures.unwrap_or_default())
    }

    fn leave(&mut self, index: usize) {
        let departure = Departure {
            group: "g".to_owned(),
            member: member(index),
            timed_out: false,
        };
        self.departures
            .add(EPOCH_MS + self.second * 1_000, departure);
    }

    fn explanation(&mut self) -> String {
        diagnose(&self.report()).unwrap().to_string()
    }
}

#[test]
fn no_healthy_application_has_a_cause() {
    let styles: [fn(&mut Lane); 6] = [
        |_| {},
        |lane| lane.written = 0,
        |lane| lane.commit_seconds = 30,
        |lane| lane.commit_seconds = 60,
        |lane| (lane.commit_seconds, lane.committed) = (0, None),
        // It asks for more than its quota allows, but gets all that there is.
        |lane| lane.is_throttled = true,
    ];
    for (index, style) in styles.into_iter().enumerate() {
        let mut app = App::new(style);
        let mut causes = app.run(600);
        // Two samples come before the first trend.
        causes.retain(|cause| *cause != "unknown");
        assert_eq!(causes, [""; 0], "style {index}");
        assert_eq!(app.run(120), [""; 0], "style {index}");
    }
}

#[test]
fn rare_commits_and_commits_without_membership_are_learned() {
    let mut rare = App::new(|lane| lane.commit_seconds = 300);
    rare.run(650);
    assert_eq!(rare.run(1_000), [""; 0]);
    let mut self_assigned = App::new(|lane| (lane.owner, lane.commit_seconds) = (None, 60));
    self_assigned.members = 0;
    self_assigned.run(130);
    assert_eq!(self_assigned.run(300), [""; 0]);
    self_assigned
        .lanes
        .iter_mut()
        .for_each(|lane| lane.processed = 0);
    assert_eq!(self_assigned.run(300).last(), Some(&"no-members"));
}

#[test]
fn a_topic_that_is_never_committed_lags_by_its_fetches() {
    let mut app =
        App::new(|lane| (lane.commit_seconds, lane.committed, lane.buffer) = (0, None, 0));
    app.run(30);
    let totals = app.report().totals();
    assert_eq!((totals.lag, totals.uncommitted), (Some(0), Some(0)));
    assert!(
        app.explanation()
            .contains("what it is fetching there counts")
    );
    app.lanes[1].processed = 0;
    assert_eq!(app.run(30).last(), Some(&"stuck"));
    assert_eq!(app.report().totals().lag, Some(3_000));
}

#[test]
fn a_changelog_that_is_owned_but_not_fetched_is_no_lag() {
    let mut app = App::new(|lane| (lane.commit_seconds, lane.committed) = (0, None));
    app.run(30);
    let (mut group, facts) = (app.summary(), app.facts());
    for [_, client_id, _] in &mut group.members {
        "one that fetches none of it".clone_into(client_id);
    }
    let lag = |group: &GroupSummary| {
        let survey = Tracker::default().survey(0, group, &facts);
        survey.report(Some(0), Vec::new()).totals().lag
    };
    assert_eq!(lag(&group), Some(9_000));
    group
        .commits
        .insert((Uuid::from_u128(2), 0), Commit::default());
    assert_eq!(lag(&group), Some(0));
}

#[test]
fn a_member_that_leaves_before_each_first_commit_does_not_look_healthy() {
    let mut app = App::new(|lane| (lane.commit_seconds, lane.committed) = (0, None));
    for _ in 0..3 {
        assert_eq!(app.run(20), [""; 0]);
        app.leave(0);
    }
    assert_eq!(app.run(20), ["member-leaving"]);
    app.members = 0;
    assert!(app.explanation().contains("never committed. Client \"c0\""));
}

#[test]
fn each_cause_is_named_and_ends_with_its_remedy() {
    type Fault = fn(&mut App);
    fn all(app: &mut App, change: fn(&mut Lane)) {
        app.lanes.iter_mut().for_each(change);
    }
    let faults: [(&str, Fault, &str); 10] = [
        (
            "no-members",
            |app| {
                app.members = 0;
                all(app, |lane| lane.processed = 0);
            },
            "`sq group delete g`",
        ),
        (
            "unavailable",
            |app| app.lanes[2].is_offline = true,
            "for t/2.",
        ),
        (
            "quota",
            |app| {
                all(app, |lane| {
                    (lane.is_throttled, lane.processed, lane.buffer) = (true, 10, 0);
                });
            },
            "\"c2\" on 10.0.0.1",
        ),
        (
            "open-transaction",
            |app| app.lanes[1].open = Some((app.lanes[1].end(), app.second)),
            "1m 30s at offset 6000 of t/1",
        ),
        (
            "stuck",
            |app| app.lanes[1].processed = 0,
            "--partition 1 --to-offset 6001`",
        ),
        (
            "not-committing",
            |app| all(app, |lane| lane.commit_seconds = 0),
            "keeps fetching",
        ),
        (
            "hot-partition",
            |app| app.lanes[2].written = 2_800,
            "t/2 gets 93%",
        ),
        (
            "idle-members",
            |app| {
                app.members = 5;
                all(app, |lane| lane.processed = 50);
            },
            "2 of its 5 members idle",
        ),
        (
            "too-slow",
            |app| all(app, |lane| lane.processed = 50),
            "records per second while 300 arrive",
        ),
        (
            "unassigned",
            |app| {
                (
                    app.lanes[0].owner,
                    app.lanes[0].processed,
                    app.lanes[0].commit_seconds,
                ) = (None, 0, 0);
            },
            "delete-offsets g --topic t`",
        ),
    ];
    for (cause, fault, evidence) in faults {
        let mut app = App::new(|_| {});
        assert_eq!(app.run(60), [""; 0]);
        fault(&mut app);
        let mut named = app.run(90);
        named.retain(|cause| *cause != "unknown");
        assert_eq!(named, [cause]);
        let text = app.explanation();
        assert!(text.contains(evidence), "{cause}: {text}");

        app.members = 3;
        for (lane, healthy) in app.lanes.iter_mut().zip(App::new(|_| {}).lanes) {
            let Lane {
                records,
                position,
                committed,
                ..
            } = lane.clone();
            *lane = Lane {
                records,
                position,
                committed,
                processed: 100_000,
                ..healthy
            };
        }
        app.run(10);
        assert_eq!(app.run(30), [""; 0], "{cause}");
    }
}

#[test]
fn a_group_that_gains_gets_the_time_at_which_it_arrives() {
    let mut app = App::new(|lane| (lane.records, lane.processed) = (vec![0; 30_000], 200));
    assert_eq!(app.run(100).last(), Some(&"catching-up"));
    let report = app.report();
    assert_eq!(report.totals().age_ms, Some(100_000));
    assert_eq!(report.totals().retention_percent, Some(10));
    let ms = catch_up_ms(&report).unwrap();
    assert!((190_000..=220_000).contains(&ms), "{ms}");
    app.run(ms / 1_000);
    assert_eq!(catch_up_ms(&app.report()), Some(0));
}

#[test]
fn a_member_that_keeps_leaving_is_named_until_it_stays() {
    let mut app = App::new(|lane| lane.processed = 50);
    app.run(60);
    // A rolling restart.
    (0..3).for_each(|index| app.leave(index));
    assert_eq!(app.run(20), ["too-slow"]);
    for _ in 0..2 {
        app.leave(1);
        app.run(20);
    }
    assert!(
        app.explanation()
            .contains("Client \"c1\" on 10.0.0.1 has left 3 times in 1m 0s")
    );
    assert_eq!(app.run(60), ["member-leaving", "too-slow"]);
}

#[test]
fn a_partition_that_waits_for_its_busy_owner_is_not_stuck() {
    let mut app = App::new(|lane| (lane.owner, lane.processed) = (Some(0), 0));
    (app.members, app.lanes[0].processed) = (1, 50);
    app.run(30);
    assert_eq!(app.run(120), ["too-slow"]);
    assert!(
        app.explanation()
            .contains("add consumers, up to the 3 partitions")
    );
}

#[test]
fn records_that_a_member_has_fetched_are_not_missed() {
    let mut app = App::new(|lane| (lane.commit_seconds, lane.buffer) = (0, 0));
    app.lanes[1].processed = 10;
    app.run(10);
    app.lanes.iter_mut().for_each(|lane| lane.start = 1_000);
    let report = app.report();
    let missed: Vec<_> = report
        .rows()
        .map(|(_, row)| row.missed.map(|m| m.records))
        .collect();
    assert_eq!(missed, [None, Some(900), None]);
    assert!(
        explain_missed(&report)
            .unwrap()
            .ends_with("no longer stored.")
    );
}

#[test]
fn user_text_stays_text() {
    let mut report = {
        let mut app = App::new(|lane| lane.processed = 0);
        app.members = 0;
        app.run(5);
        app.report()
    };
    report.id = "-a b; rm".to_owned();
    let text = diagnose(&report).unwrap().to_string();
    assert!(text.contains("`sq group delete -- '-a b; rm'`"), "{text}");
}
