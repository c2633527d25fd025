use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use ipnet::IpNet;

use super::*;
use crate::group::{Catalog, Viewer};

/// Only 10.0.0.7 may see `u`. Counts the permission checks.
struct Restricted(Vec<TopicInfo<'static>>, AtomicUsize);

impl Catalog for Restricted {
    fn named(&self, name: &str) -> Option<TopicInfo<'_>> {
        self.0.named(name)
    }

    fn with_id(&self, id: Uuid) -> Option<TopicInfo<'_>> {
        self.0.with_id(id)
    }

    fn all(&self) -> Vec<TopicInfo<'_>> {
        self.0.all()
    }

    fn is_restricted(&self) -> bool {
        true
    }

    fn named_hosts(&self, _: &str) -> BTreeSet<IpNet> {
        ["10.0.0.6/31", "10.0.0.6/32"]
            .map(|range| range.parse().unwrap())
            .into()
    }

    fn is_visible(&self, viewer: &Viewer, topic: &str) -> bool {
        self.1.fetch_add(1, Relaxed);
        topic != "u" || viewer.host == "/10.0.0.7"
    }
}

#[test]
fn members_on_many_hosts_share_one_resolution() {
    let mut w = World::new();
    let catalog: &Restricted = Box::leak(Box::new(Restricted(topics(), 0.into())));
    let send = |w: &mut World, n: u32, request: &Beat| {
        let client = Client {
            host: format!("/10.0.0.{n}"),
            version: 1,
            ..Client::default()
        };
        let pattern = Some(w.matches("t|u", 0));
        w.run(|groups, cx| {
            cx.topics = catalog;
            groups
                .consumer_heartbeat(cx, &client, request, &pattern)
                .unwrap();
            groups.describe_consumer(cx, "g").unwrap()
        })
    };
    for n in 0..50 {
        send(&mut w, n, &matching(&n.to_string(), "t|u"));
    }
    w.topics_version += 1;
    catalog.1.store(0, Relaxed);
    let group = send(&mut w, 49, &beat("49", 50));
    assert_eq!(
        catalog.1.load(Relaxed),
        6,
        "two topics for three kinds of host"
    );
    for member in group.members {
        let topics = member.target_assignment.topic_partitions;
        let has_u = topics.iter().any(|topic| topic.topic_id == U);
        assert_eq!(has_u, member.member_id.as_str() == "7");
    }
}

#[test]
fn a_pattern_matches_whole_names_and_follows_new_topics() {
    let mut w = World::new();
    let joined = w.beat(&matching("a", r"t|v\d")).unwrap();
    assert_eq!(assigned(&joined).unwrap(), ALL);
    w.finish_match_jobs();
    let settled = w.beat(&owning(beat("a", 1), &ALL)).unwrap();
    assert_eq!(settled.heartbeat_interval_ms, 5_000);

    let v1 = w.create_topic("v1", 1);
    w.create_topic("v12", 1);
    for _ in 0..2 {
        let waiting = w.beat(&beat("a", 1)).unwrap();
        assert_eq!(
            (waiting.heartbeat_interval_ms, waiting.assignment),
            (500, None)
        );
    }
    let jobs: Vec<_> = w.match_jobs.iter().map(|job| job.from).collect();
    assert_eq!(jobs, [3], "one job, for the new topics only");
    w.finish_match_jobs();
    assert_eq!(
        assigned(&w.beat(&beat("a", 1)).unwrap()).unwrap(),
        [&ALL[..], &[(v1, 0)]].concat()
    );
}

#[test]
fn a_reloaded_pattern_keeps_its_partitions_and_offsets_until_it_is_matched() {
    let mut w = World::new();
    w.config.offsets_retention_ms = 1_000;
    w.commit(&commit("u", 0, 7)).unwrap();
    w.beat(&matching("a", "t|v")).unwrap();
    let v = w.create_topic("v", 1);
    w.reload();
    w.pass(2_000);
    let unchanged = w.beat(&owning(beat("a", 1), &ALL)).unwrap();
    assert_eq!((unchanged.member_epoch, unchanged.assignment), (1, None));
    assert_eq!(w.offsets(), [7]);

    w.finish_match_jobs();
    w.pass(2_000);
    assert!(
        assigned(&w.beat(&beat("a", 1)).unwrap())
            .unwrap()
            .contains(&(v, 0))
    );
    assert!(w.offsets().is_empty());
}

#[test]
fn a_stored_pattern_that_is_not_re2_serves_its_running_member() {
    let mut w = World::new();
    w.beat(&matching("a", "tt??")).unwrap();
    let mut record = Record::from_value(&w.log[0]).unwrap();
    record.consumer.as_mut().unwrap().members[0]
        .subscription
        .regex = "t**".to_owned();
    w.log = vec![record.to_value()];
    w.reload();
    w.finish_match_jobs();
    let full = matching("a", "t**");
    let running = w.beat(&owning(full.clone().with_member_epoch(1), &ALL));
    assert_eq!(assigned(&running.unwrap()).unwrap(), ALL);
    assert_eq!(w.beat(&full), Err(E::InvalidRegularExpression));
}

#[test]
fn the_job_of_a_dropped_pattern_is_ignored() {
    let mut w = World::new();
    w.beat(&subscribe("a", &[])).unwrap();
    let without = w.groups.bytes();
    w.beat(&matching("b", "t")).unwrap();
    w.beat(&beat("b", -1)).unwrap();
    w.finish_match_jobs();
    assert_eq!(w.groups.bytes(), without);
}
