//! The members that have lately left the groups of one broker.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use sq_protocol::admin::lag::Departures;

use crate::group::Departure;

/// Long enough for three departures at the default `max.poll.interval.ms`.
const KEPT_MS: u64 = 30 * 60_000;
const MAX_KEPT: usize = 4_096;
const MAX_CLIENTS_PER_GROUP: usize = 10;

/// With their Unix times, oldest first.
#[derive(Debug, Default)]
pub struct RecentDepartures(VecDeque<(u64, Departure)>);

impl RecentDepartures {
    pub fn add(&mut self, wall_ms: u64, departure: Departure) {
        if self.0.len() >= MAX_KEPT {
            self.0.pop_front();
        }
        self.0.push_back((wall_ms, departure));
    }

    /// By the group's id as it is shortened for the log.
    pub fn by_group(&mut self, wall_ms: u64) -> BTreeMap<String, Vec<Departures>> {
        let is_old = |(at_ms, _): &mut (u64, _)| wall_ms.saturating_sub(*at_ms) > KEPT_MS;
        while self.0.pop_front_if(is_old).is_some() {}
        let mut clients = BTreeMap::new();
        for (at_ms, departure) in &self.0 {
            let (age_ms, [member, client, host]) =
                (wall_ms.saturating_sub(*at_ms), &departure.member);
            let all = clients.entry((&departure.group, client, host));
            let all = all.or_insert_with(|| Departures {
                client: client.clone(),
                host: host.clone(),
                first_age_ms: age_ms,
                ..Departures::default()
            });
            all.member.clone_from(member);
            (all.last_age_ms, all.timed_out) = (age_ms, departure.timed_out);
            all.count += 1;
        }
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for ((group, ..), all) in clients {
            groups.entry(group.clone()).or_default().push(all);
        }
        for all in groups.values_mut() {
            all.sort_by_key(|all| (Reverse(all.count), all.last_age_ms));
            all.truncate(MAX_CLIENTS_PER_GROUP);
        }
        groups
    }
}
