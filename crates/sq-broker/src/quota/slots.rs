//! Gives out a broker's connection slots.
//!
//! 1. A new connection takes a slot as a **login**. On a full broker it closes only another login, which
//!    [`Logins`] picks. Logins may exceed the limit, so that a good one has time to finish amid a flood.
//! 2. Once it has logged in, it is **admitted**. Only then may it close an admitted connection, which
//!    [`Connections`] picks. On a listener without SASL, the first request stands for the login.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sq_config::Settings;
use sq_security::Principal;
use sq_sim::{Clock, CollectMap, Instant};
use sq_util::log_throttle::LogThrottle;

use super::connections::{Activity, Closure, Connections, IDLE};
use super::logins::{Logins, Stage};

/// The logins that a full broker keeps even if nothing is set aside for them.
const MAX_EXTRA_LOGINS: usize = 32;
const MIN_EXTRA_LOGINS: usize = 4;

#[derive(Debug)]
enum State {
    Login(Stage),
    Admitted { user: Arc<str> },
}

#[derive(Debug)]
struct Place {
    address: IpAddr,
    activity: Arc<Activity>,
    state: State,
}

/// The decisions. A connection is known by its number.
#[derive(Debug, Default)]
struct Table {
    places: BTreeMap<u64, Place>,
    logins: Logins,
    by_address: Connections<IpAddr>,
    by_user: Connections<Arc<str>>,
    /// `limits.max_connections`, as of the last new connection.
    limit: usize,
    last_number: u64,
}

impl Table {
    /// Returns the login that must be closed for a new one, and the reason.
    fn make_room(
        &mut self,
        (address, stage): (IpAddr, Stage),
        settings: &Settings,
        now: Instant,
    ) -> Result<Option<(u64, Closure)>, Closure> {
        self.limit = settings.limits.max_connections;
        let unused = |number: &u64| {
            let place = self.places.get(number);
            place.filter(|place| matches!(place.state, State::Login(Stage::Unused)))
        };
        // Without a login to tell them apart, an address's connections are served in order.
        let gives_way = |number: &u64| {
            unused(number).is_none_or(|place| {
                place.address != address || place.activity.idle_time(now) >= Some(IDLE)
            })
        };
        let own = self.logins.count(address) + self.by_address.count(&address);
        if own >= settings.connections.limit_of(address) {
            let login = self.logins.first_to_close_of(address);
            let login = login.filter(|number| unused(number).is_none());
            let login = login.ok_or(Closure::AddressFull)?;
            return Ok(Some((login, Closure::AddressFull)));
        }
        if self.places.len() < self.limit {
            return Ok(None);
        }
        let login = self.logins.first_to_close(now);
        if stage == Stage::Unused && !login.as_ref().is_some_and(gives_way) {
            // Its first request would be refused.
            let user = Principal::anonymous().as_str().into();
            self.first_to_close(address, &user, now)
                .ok_or(Closure::Full)?;
        }
        let extra = (self.limit / 4).clamp(MIN_EXTRA_LOGINS, MAX_EXTRA_LOGINS);
        let logins = self.places.len() - self.by_address.len();
        let is_crowded = logins >= extra
            && (logins >= settings.connections.logins || self.logins.long_silent(now).is_some());
        Ok(login
            .filter(|_| is_crowded)
            .map(|n| (n, Closure::Displaced)))
    }

    /// The admitted connection that gives way to one of this address and user.
    fn first_to_close(&mut self, address: IpAddr, user: &Arc<str>, now: Instant) -> Option<u64> {
        let found = self.by_address.idle(&address, now);
        let found = found.or_else(|| self.by_address.surplus(&address, now));
        found.or_else(|| self.by_user.surplus(user, now))
    }

    fn insert(&mut self, number: u64, place: Place, now: Instant) {
        match &place.state {
            State::Login(stage) => self.logins.insert(place.address, *stage, number, now),
            State::Admitted { user } => {
                self.by_address
                    .insert(&place.address, number, &place.activity);
                self.by_user.insert(user, number, &place.activity);
            }
        }
        self.places.insert(number, place);
    }

    fn remove(&mut self, number: u64) -> Option<Place> {
        let place = self.places.remove(&number)?;
        match &place.state {
            State::Login(stage) => self.logins.remove(place.address, *stage, number),
            State::Admitted { user } => {
                self.by_address.remove(&place.address, number);
                self.by_user.remove(user, number);
            }
        }
        Some(place)
    }
}

#[derive(Debug)]
pub(super) struct Slots {
    clock: Arc<dyn Clock>,
    table: Mutex<Table>,
    closures: Mutex<BTreeMap<Closure, (u64, LogThrottle)>>,
}

impl Slots {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            table: Mutex::default(),
            closures: Mutex::default(),
        })
    }

    /// Finds a place for a new connection, if need be by closing another login.
    pub(super) fn open(
        self: &Arc<Self>,
        address: IpAddr,
        stage: Stage,
        settings: &Settings,
    ) -> Option<Slot> {
        let (now, mut table) = (self.clock.now(), self.table.lock());
        let room = table.make_room((address, stage), settings, now);
        let displaced = room.map_err(|why| self.count(why, address)).ok()?;
        let displaced = displaced.and_then(|(number, why)| Some((table.remove(number)?, why)));
        table.last_number += 1;
        let (number, mut slot) = (table.last_number, Slot::unlimited(now));
        let place = Place {
            address,
            activity: Arc::clone(&slot.activity),
            state: State::Login(stage),
        };
        table.insert(number, place, now);
        drop(table);
        if let Some((place, why)) = displaced {
            self.close(&place, why);
        }
        slot.place = Some((Arc::clone(self), number));
        Some(slot)
    }

    fn admit(&self, number: u64, user: Arc<str>) -> Option<()> {
        let (now, mut table) = (self.clock.now(), self.table.lock());
        let mut place = table.remove(number)?;
        let mut displaced = None;
        if table.by_address.len() >= table.limit {
            let Some(other) = table.first_to_close(place.address, &user, now) else {
                self.count(Closure::Full, place.address);
                return None;
            };
            displaced = table.remove(other);
        }
        place.state = State::Admitted { user };
        table.insert(number, place, now);
        drop(table);
        if let Some(place) = displaced {
            self.close(&place, Closure::Displaced);
        }
        Some(())
    }

    fn close(&self, place: &Place, why: Closure) {
        self.count(why, place.address);
        place.activity.task.get().inspect(|task| task.abort());
    }

    pub(super) fn count(&self, closure: Closure, peer: IpAddr) {
        let mut closures = self.closures.lock();
        let (count, log) = closures.entry(closure).or_default();
        *count += 1;
        if let Some(left_out) = log.should_log(self.clock.now()) {
            tracing::warn!(%peer, left_out, "{closure}");
        }
    }

    pub(super) fn closures(&self, closure: Closure) -> u64 {
        let closures = self.closures.lock();
        closures.get(&closure).map_or(0, |(count, _)| *count)
    }

    pub(super) fn software(&self) -> BTreeMap<[String; 2], u64> {
        let (table, mut counts) = (self.table.lock(), BTreeMap::<_, u64>::new());
        for place in table
            .places
            .values()
            .filter(|place| matches!(place.state, State::Admitted { .. }))
        {
            let software = place.activity.software.get();
            let labels =
                software.map_or(["unknown"; 2], |both| both.each_ref().map(String::as_str));
            *counts.entry(labels).or_default() += 1;
        }
        counts
            .into_iter()
            .map(|(labels, count)| (labels.map(str::to_owned), count))
            .collect_map()
    }

    /// The addresses and their numbers of connections, the largest first.
    pub(super) fn addresses(&self) -> Vec<(IpAddr, usize)> {
        let table = self.table.lock();
        let mut counts = table.logins.counts().collect_map();
        for (address, count) in table.by_address.largest() {
            *counts.entry(*address).or_default() += count;
        }
        drop(table);
        let mut counts: Vec<_> = counts.into_iter().collect();
        counts.sort_by_key(|(_, count)| Reverse(*count));
        counts
    }
}

/// A connection's place among those of the broker. Dropping it frees the place.
pub(crate) struct Slot {
    place: Option<(Arc<Slots>, u64)>,
    is_admitted: AtomicBool,
    pub(crate) activity: Arc<Activity>,
    /// How long the connection has to wait for its address's rate.
    pub(crate) delay: Duration,
}

impl Slot {
    /// For a connection that counts toward no limit.
    pub(crate) fn unlimited(now: Instant) -> Self {
        Self {
            place: None,
            is_admitted: AtomicBool::new(false),
            activity: Activity::new(now),
            delay: Duration::ZERO,
        }
    }

    fn login(&self) -> Option<&(Arc<Slots>, u64)> {
        self.place
            .as_ref()
            .filter(|_| !self.is_admitted.load(Relaxed))
    }

    /// Records the progress of the first login.
    pub(crate) fn advance(&self, stage: Stage) {
        let Some((slots, number)) = self.login() else {
            return;
        };
        let mut table = slots.table.lock();
        if let Some(mut place) = table.remove(*number) {
            place.state = State::Login(stage);
            table.insert(*number, place, slots.clock.now());
        }
    }

    /// Returns false if the broker has no room, and the connection must close.
    pub(crate) fn admit(&self, user: &Principal) -> bool {
        self.login().is_none_or(|(slots, number)| {
            let is_admitted = slots.admit(*number, user.as_str().into()).is_some();
            self.is_admitted.store(is_admitted, Relaxed);
            is_admitted
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if let Some((slots, number)) = &self.place {
            slots.table.lock().remove(*number);
        }
    }
}

#[cfg(test)]
mod tests {
    use sq_sim::VirtualClock;

    use super::super::logins::SILENCE;
    use super::*;

    struct Fixture(Arc<Slots>, Settings, VirtualClock);

    impl Fixture {
        fn new(limits: &str) -> Self {
            let settings = Settings::from_toml(&format!("[limits]\n{limits}")).unwrap();
            let clock = VirtualClock::new();
            Self(Slots::new(Arc::new(clock.clone())), settings, clock)
        }

        fn open(&self, host: u8, stage: Stage) -> Option<Slot> {
            self.0.open([10, 0, 0, host].into(), stage, &self.1)
        }

        fn log_in(&self, host: u8, user: &str) -> Option<Slot> {
            let slot = self.open(host, Stage::Silent)?;
            slot.activity.set_answering();
            slot.admit(&Principal::user(user)).then_some(slot)
        }

        fn fill(&self, host: u8, user: &str) -> Vec<Slot> {
            std::iter::from_fn(|| self.log_in(host, user)).collect()
        }

        fn kept(&self, slots: &[Slot]) -> usize {
            let table = self.0.table.lock();
            let numbers = slots.iter().map(|slot| slot.place.as_ref().unwrap().1);
            numbers.filter(|n| table.places.contains_key(n)).count()
        }
    }

    #[test]
    fn a_connection_without_a_login_closes_none_that_has_one() {
        for (working, stage) in [
            (30, Stage::Silent),
            (40, Stage::Silent),
            (40, Stage::Unused),
        ] {
            let broker = Fixture::new("max_connections = 40");
            let admitted: Vec<_> = (0..working).filter_map(|_| broker.log_in(1, "a")).collect();
            for slot in &admitted {
                slot.activity.settle(|| broker.2.now());
            }
            broker.2.advance(IDLE);
            let flood = (0..200).filter_map(|n| broker.open(2 + n % 4, stage));
            let flood: Vec<_> = flood.collect();
            assert_eq!((broker.kept(&admitted), broker.kept(&flood)), (working, 10));
            drop((admitted, flood));
            assert_eq!(broker.0.addresses(), []);
        }
    }

    #[test]
    fn a_flood_closes_its_own_logins() {
        use Stage::{Authenticating, Checking, Handshaking, Negotiating, Refused, Silent};
        let stages = [
            Refused,
            Silent,
            Handshaking,
            Negotiating,
            Authenticating,
            Checking,
        ];
        for limits in ["max_connections = 8", "max_connections_per_ip = 8"] {
            for (host, stalls_at, reached) in stages
                .iter()
                .flat_map(|a| stages.iter().flat_map(move |b| [(1, *a, *b), (2, *a, *b)]))
                .filter(|(host, a, b)| *b != Refused && (*host == 2 || a != b))
            {
                let broker = Fixture::new(limits);
                let stall = |_| {
                    let slot = broker.open(1, Silent).unwrap();
                    slot.advance(stalls_at);
                    slot
                };
                let mut flood: Vec<_> = (0..20).map(stall).collect();
                let good = broker.open(host, Silent).unwrap();
                good.advance(reached);
                flood.extend((0..20).map(stall));
                assert!(
                    good.admit(&Principal::user("a")),
                    "{stalls_at:?}, {reached:?}"
                );
                assert!(broker.kept(&flood) <= 8);
            }
        }
    }

    #[test]
    fn a_flood_at_the_same_address_and_stage_leaves_time_for_a_good_login() {
        for stage in [Stage::Silent, Stage::Checking] {
            let mut broker = Fixture::new("max_connections = 8");
            broker.1.connections.logins = 100;
            let reach = |_| broker.open(1, stage).unwrap();
            let mut flood: Vec<_> = (0..300).map(reach).collect();
            let good = reach(0);
            flood.extend((0..99).map(reach));
            assert!(good.admit(&Principal::user("a")), "{stage:?}");
            assert_eq!(broker.kept(&flood), 99);
        }
    }

    #[test]
    fn a_failed_login_gives_way_first() {
        let broker = Fixture::new("max_connections = 4");
        let open = |host| broker.open(host, Stage::Silent).unwrap();
        let slots = [1; 4].map(open);
        slots[3].advance(Stage::Refused);
        let _next = open(1);
        assert_eq!((broker.kept(&slots[..3]), broker.kept(&slots[3..])), (3, 0));
    }

    #[test]
    fn long_silence_gives_way_before_a_busy_address() {
        let broker = Fixture::new("max_connections = 20");
        let open = |host| broker.open(host, Stage::Silent).unwrap();
        let silent: Vec<_> = (2..22).map(open).collect();
        broker.2.advance(SILENCE);
        let busy = [1; 15].map(open);
        assert_eq!((broker.kept(&silent), broker.kept(&busy)), (5, 15));
    }

    #[test]
    fn a_host_or_user_that_leaks_connections_keeps_nobody_out() {
        for (host, user) in [(2, "leaky"), (1, "other")] {
            let broker = Fixture::new("max_connections = 20");
            let leaked = broker.fill(1, "leaky");
            assert_eq!((leaked.len(), broker.0.closures(Closure::Full)), (20, 1));
            let others = broker.fill(host, user);
            assert_eq!((broker.kept(&leaked), broker.kept(&others)), (14, 6));
            // The operator may be on the same host. A connection with a request in progress stays.
            for slot in &leaked {
                slot.activity.settle(|| broker.2.now());
            }
            broker.2.advance(IDLE);
            let operator = broker.log_in(1, "leaky");
            assert!(operator.is_some());
            assert_eq!((broker.kept(&leaked), broker.kept(&others)), (13, 6));
            assert_eq!(broker.0.closures(Closure::Displaced), 7);
        }
    }
}
