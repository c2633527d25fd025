//! Seeded random histories: a fault phase, then a phase in which the group must settle.

use std::collections::BTreeSet;

use rand::RngExt;

use super::migration::Classic;
use super::*;

const SEEDS: u64 = 100;

#[derive(Default)]
struct ClassicClient {
    instance_id: Option<&'static str>,
    joined: JoinGroupResponse,
    waiting: Option<Ticket>,
    is_synced: bool,
}

impl ClassicClient {
    fn step(&mut self, w: &mut World, leaders: &mut BTreeMap<i32, usize>) {
        let Some(ticket) = self.waiting else {
            self.is_synced = self.is_synced && w.heartbeat(&self.joined, self.instance_id).is_ok();
            if !self.is_synced {
                let request =
                    join(&self.joined.member_id).with_group_instance_id(self.instance_id.map(wire));
                self.waiting = Some(w.join(9, &request));
            }
            return;
        };
        if let Some(joined) = w.joins.get(&ticket).cloned() {
            self.waiting = (joined.error_code == 0).then(|| w.sync(&joined));
            self.joined = joined;
            if self.joined.error_code == E::UnknownMemberId.code() {
                self.joined.member_id = wire("");
            }
            if let size @ 1.. = self.joined.members.len() {
                assert_eq!(
                    *leaders.entry(self.joined.generation_id).or_insert(size),
                    size
                );
            }
        } else if let Some(synced) = w.syncs.get(&ticket) {
            (self.waiting, self.is_synced) = (None, synced.error_code == 0);
            // The assignment was computed for this member, or for its instance id.
            let owner = self.instance_id.unwrap_or(&self.joined.member_id);
            assert!(!self.is_synced || synced.assignment.starts_with(owner.as_bytes()));
        }
    }
}

#[test]
fn classic_groups_settle_and_answer_every_request() {
    for seed in 0..SEEDS {
        let (mut w, mut rng, mut leaders) =
            (World::new(), StdRng::seed_from_u64(seed), BTreeMap::new());
        let new = |instance_id| ClassicClient {
            instance_id,
            ..ClassicClient::default()
        };
        let mut clients = [None, None, Some("i"), Some("j")].map(new);
        for _ in 0..200 {
            let client = &mut clients[rng.random_range(0..4)];
            match rng.random_range(0..30) {
                0 => *client = new(client.instance_id),
                1 => _ = w.leave(&client.joined.member_id, None),
                2 => (client.waiting, client.is_synced) = (None, false),
                3 | 4 => w.pass(rng.random_range(0..12_000)),
                _ => client.step(&mut w, &mut leaders),
            }
        }
        for _ in 0..60 {
            for client in &mut clients {
                client.step(&mut w, &mut leaders);
            }
            w.pass(1_000);
        }
        assert_eq!(
            (w.joins.len() + w.syncs.len()) as u64,
            w.tickets,
            "seed {seed}"
        );
        w.reload();
        assert!(
            clients
                .iter()
                .all(|c| c.is_synced && w.heartbeat(&c.joined, c.instance_id).is_ok()),
            "seed {seed}"
        );
        assert_eq!(w.groups.describe_classic("g").unwrap().members.len(), 4);
        w.pass(10_000);
        assert_eq!(w.state(), "Empty", "seed {seed}");
    }
}

struct Consumer {
    /// A full request with the current epoch.
    request: Beat,
    owned: Vec<TopicPartition>,
    /// Like librdkafka, it leaves out unchanged fields even after a lost response.
    sends_changes: bool,
    reported: Vec<TopicPartition>,
}

impl Consumer {
    fn step(&mut self, w: &mut World, loses_response: bool) {
        let mut request = owning(self.request.clone(), &self.owned);
        if self.sends_changes && request.member_epoch > 0 {
            request.rebalance_timeout_ms = -1;
            request
                .topic_partitions
                .take_if(|_| self.owned == self.reported);
        }
        match w.beat(&request) {
            _ if loses_response => {}
            Ok(response) => {
                self.request.member_epoch = response.member_epoch;
                self.reported.clone_from(&self.owned);
                if let Some(assigned) = assigned(&response) {
                    self.owned = assigned;
                }
            }
            Err(_) => self.reset(),
        }
    }

    fn reset(&mut self) {
        (self.request.member_epoch, self.owned) = (0, Vec::new());
    }
}

/// The partitions that members believe they own. Panics if two believe so of the same one.
fn owned_once(w: &mut World, consumers: &[Consumer]) -> BTreeSet<TopicPartition> {
    let members = w
        .run(|groups, cx| groups.describe_consumer(cx, "g"))
        .unwrap_or_default()
        .members;
    let live = consumers
        .iter()
        .filter(|c| members.iter().any(|m| m.member_id == c.request.member_id));
    let mut owned = BTreeSet::new();
    assert!(
        live.flat_map(|c| &c.owned)
            .all(|partition| owned.insert(*partition))
    );
    owned
}

#[test]
fn no_partition_has_two_owners_and_consumer_groups_settle() {
    for seed in 0..SEEDS {
        let (mut w, mut rng) = (World::new(), StdRng::seed_from_u64(seed));
        let assignor = if seed % 2 == 0 { "uniform" } else { "range" };
        let mut consumers = ["a", "b", "c", "d"].map(|id| Consumer {
            request: subscribe(id, &["t", "u"]).with_server_assignor(Some(wire(assignor))),
            owned: Vec::new(),
            sends_changes: seed % 4 >= 2,
            reported: Vec::new(),
        });
        let names = |topics: &[&str]| subscribe("", topics).subscribed_topic_names;
        for _ in 0..100 {
            let consumer = &mut consumers[rng.random_range(0..4)];
            match rng.random_range(0..20) {
                0 => consumer.reset(),
                1 => _ = w.beat(&beat(&consumer.request.member_id, -1)),
                2 => {
                    consumer.request.subscribed_topic_names =
                        names(&["t", "u"][rng.random_range(0..3)..]);
                }
                3 => w.pass(rng.random_range(0..40_000)),
                4 => {
                    w.topics.iter_mut().for_each(|topic| topic.partitions += 1);
                    w.topics_version += 1;
                }
                5 => {
                    let before = (w.groups.snapshot_next(None), w.groups.bytes());
                    w.reload();
                    assert_eq!((w.groups.snapshot_next(None), w.groups.bytes()), before);
                }
                6 => {
                    // A trimmed log starts at any record before the group's snapshot.
                    w.log.drain(..rng.random_range(0..=w.log.len()));
                    let (_, records) = w.groups.snapshot_next(None).unwrap_or_default();
                    w.log.extend(records.iter().map(Record::to_value));
                }
                action => consumer.step(&mut w, action < 9),
            }
            owned_once(&mut w, &consumers);
        }
        for n in 0..24 {
            consumers[n % 4].request.subscribed_topic_names = names(&["t", "u"]);
            consumers[n % 4].step(&mut w, false);
        }
        let total = 2 * usize::try_from(w.topics[0].partitions).unwrap();
        assert_eq!(
            (owned_once(&mut w, &consumers).len(), w.state()),
            (total, "Stable"),
            "seed {seed}"
        );
        for Consumer { owned, .. } in &consumers {
            match assignor {
                "uniform" => assert!((total / 4..=total.div_ceil(4)).contains(&owned.len())),
                _ => assert!(
                    owned
                        .iter()
                        .all(|(_, n)| owned.contains(&(T, *n)) && owned.contains(&(U, *n)))
                ),
            }
        }
        w.pass(45_000);
        assert_eq!(w.state(), "Empty", "seed {seed}");
    }
}

/// A process of an application that changes its protocol when it restarts.
enum Instance {
    Classic(Box<Classic>),
    Consumer(Box<Consumer>),
}

impl Instance {
    fn start(rng: &mut StdRng, instance_id: Option<&'static str>, is_classic: bool) -> Self {
        if is_classic {
            let is_cooperative = rng.random();
            return Self::Classic(Box::new(Classic {
                is_cooperative,
                instance_id,
                ..Classic::default()
            }));
        }
        let request = subscribe(&rng.random::<u64>().to_string(), &["t"]);
        let request = request.with_instance_id(instance_id.map(wire));
        Self::Consumer(Box::new(Consumer {
            request,
            owned: Vec::new(),
            sends_changes: false,
            reported: Vec::new(),
        }))
    }

    fn step(&mut self, w: &mut World) {
        match self {
            Self::Classic(client) => client.step(w),
            Self::Consumer(client) => client.step(w, false),
        }
    }

    fn stop(&self, w: &mut World) {
        match self {
            Self::Classic(client) if client.instance_id.is_some() => {}
            Self::Classic(client) => _ = w.leave(&client.joined.member_id, None),
            Self::Consumer(client) => {
                let epoch = -1 - i32::from(client.request.instance_id.is_some());
                _ = w.beat(&client.request.clone().with_member_epoch(epoch));
            }
        }
    }

    fn owned(&self) -> Vec<i32> {
        match self {
            Self::Classic(client) => [&*client.owned, &client.revoking].concat(),
            Self::Consumer(client) => client.owned.iter().map(|(_, index)| *index).collect(),
        }
    }
}

#[test]
fn no_partition_has_two_owners_while_members_change_protocol() {
    let ids = [None, None, Some("i"), Some("j")];
    for seed in 0..sq_sim::test_scale(SEEDS, 5_000) {
        let (mut w, mut rng) = (World::new(), StdRng::seed_from_u64(seed));
        // No time passes before the last phase, so every running process stays a member.
        w.config.initial_rebalance_delay_ms = 0;
        let mut instances = ids.map(|id| Instance::start(&mut rng, id, true));
        let check = |instances: &[Instance]| {
            let owned: Vec<_> = instances.iter().flat_map(Instance::owned).collect();
            let distinct: BTreeSet<_> = owned.iter().collect();
            assert_eq!(distinct.len(), owned.len(), "seed {seed}");
        };
        for _ in 0..400 {
            let n = rng.random_range(0..4);
            match rng.random_range(0..60) {
                0..3 => {
                    instances[n].stop(&mut w);
                    let is_classic = rng.random_ratio(3, 4);
                    instances[n] = Instance::start(&mut rng, ids[n], is_classic);
                }
                3 => {
                    w.reload();
                    for instance in &mut instances {
                        if let Instance::Classic(client) = instance {
                            client.waiting = None;
                        }
                    }
                }
                _ => instances[n].step(&mut w),
            }
            check(&instances);
        }
        // A static member that restarted while revoking leaves no one to start the next rebalance.
        instances[0].stop(&mut w);
        instances[0] = Instance::start(&mut rng, None, true);
        for n in 0..400 {
            instances[n % 4].step(&mut w);
            w.pass(150);
            check(&instances);
        }
        let shares = instances.map(|instance| instance.owned().len());
        assert_eq!((shares, w.state()), ([1; 4], "Stable"), "seed {seed}");
    }
}
