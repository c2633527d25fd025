use std::net::Ipv4Addr;

use sq_meta::EntityName::{Default, Named};
use sq_meta::{OverrideChange, Scope};
use sq_protocol::message::RequestHead;
use sq_protocol::table::ApiId;
use sq_sim::SystemClock;

use super::*;

fn quotas(all: impl IntoIterator<Item = (Scope, QuotaKind, u32)>) -> Arc<Quotas> {
    let mut state = MetaState::default();
    for (scope, kind, rate) in all {
        let mut change = OverrideChange::new(scope);
        change.set.insert(kind.name().into(), rate.to_string());
        state.execute(&change.into()).unwrap();
    }
    Quotas::new(watch::channel(Arc::new(state)).1, Arc::new(SystemClock))
}

fn meter(quotas: &Quotas, user: &str, client_id: &str) -> Arc<Meter> {
    quotas.meter(&Principal::user(user), client_id.as_bytes())
}

fn shares(a: &Meter, b: &Meter) -> bool {
    let [a, b] = [a, b].map(|meter| meter.buckets[QuotaKind::Fetch as usize].clone().unwrap());
    Arc::ptr_eq(&a, &b)
}

#[tokio::test]
async fn the_most_specific_entity_applies_in_kafkas_order() {
    let [user, id] = ["u", "c"].map(|name| Some(Named(name.into())));
    let order = [
        (user.clone(), id.clone()),
        (user.clone(), Some(Default)),
        (user, None),
        (Some(Default), id.clone()),
        (Some(Default), Some(Default)),
        (Some(Default), None),
        (None, id),
        (None, Some(Default)),
    ];
    for first in 0..=order.len() {
        let set = order.iter().cloned().zip(1..).skip(first);
        let quotas = quotas(set.map(|((u, c), n)| (Scope::Client(u, c), QuotaKind::Fetch, 2 * n)));
        let expected = (first < order.len()).then_some(first + 1);
        assert_eq!(meter(&quotas, "u", "c").max_fetch_bytes(), expected);
    }
}

#[tokio::test]
async fn a_default_gives_each_name_its_own_balance() {
    for (scope, by_user, by_id) in [
        (Scope::Client(Some(Default), None), true, false),
        (Scope::Client(None, Some(Default)), false, true),
        (Scope::Client(Some(Default), Some(Default)), true, true),
    ] {
        let quotas = quotas([(scope, QuotaKind::Fetch, 1)]);
        let own = meter(&quotas, "u", "c");
        assert!(shares(&own, &meter(&quotas, "u", "c")));
        assert_eq!(shares(&own, &meter(&quotas, "v", "c")), !by_user);
        assert_eq!(shares(&own, &meter(&quotas, "u", "d")), !by_id);
    }
}

#[tokio::test(start_paused = true)]
async fn made_up_client_ids_fill_no_memory() {
    let quotas = quotas([]);
    for id in 0..MAX_CLIENTS + 50 {
        meter(&quotas, "u", &id.to_string());
    }
    let clients = quotas.clients();
    assert_eq!(
        (clients.len(), &clients[0].client_id),
        (MAX_CLIENTS + 1, &None)
    );
    let connected = meter(&quotas, "u", "0");
    SystemClock.sleep(Duration::from_mins(6)).await;
    assert_eq!(quotas.clients().len(), 1);
    drop(connected);
}

#[tokio::test]
async fn request_time_counts_work_but_not_waiting() {
    let clock = sq_sim::VirtualClock::new();
    let state = quotas([(
        Scope::Client(None, Some(Default)),
        QuotaKind::RequestTime,
        10,
    )]);
    let quotas = Quotas::new(state.state.clone(), Arc::new(clock.clone()));
    let meter = meter(&quotas, "u", "c");
    let head = RequestHead {
        api: ApiId::Metadata,
        version: 12,
        correlation_id: 0,
    };
    assert!(meter.admit(head, 100, clock.now(), false).await);
    clock.advance(Duration::from_secs(5));
    assert_eq!(meter.throttle_time_ms(ApiId::Metadata), 0);
    WorkTimer::time(meter.timer(), || clock.advance(Duration::from_millis(300)));
    // A tenth of a thread has saved 100 ms, and earns the other 200 ms in two seconds.
    assert_eq!(meter.throttle_time_ms(ApiId::Metadata), 2_000);
}

fn host(number: u8) -> IpAddr {
    Ipv4Addr::new(10, 0, 0, number).into()
}

fn settings(text: &str) -> Settings {
    Settings::from_toml(text).unwrap()
}

#[tokio::test(start_paused = true)]
async fn a_host_that_leaks_connections_keeps_nobody_out() {
    let (quotas, settings) = (quotas([]), settings("limits.max_connections = 20"));
    let open = |number| quotas.open(host(number), Stage::Unused, &settings);
    let mut slots: Vec<_> = std::iter::from_fn(|| open(1)).collect();
    assert_eq!((slots.len(), quotas.closures(Closure::Full)), (20, 1));
    slots.extend(std::iter::from_fn(|| open(2)));
    assert_eq!(quotas.addresses(9), [(host(2), 11), (host(1), 9)]);
    // The operator may be on the same host.
    SystemClock.sleep(connections::IDLE).await;
    let operator = open(1).unwrap();
    assert!(operator.admit(&Principal::anonymous()));
    assert_eq!(quotas.closures(Closure::Displaced), 12);
    drop((slots, operator));
    assert_eq!(quotas.addresses(9), []);
}

#[tokio::test(start_paused = true)]
async fn an_address_has_its_limit_and_its_rate() {
    let quotas = quotas([(Scope::Address(Default), QuotaKind::Connections, 2)]);
    let settings = settings(
        "limits = { max_connections_per_ip = 6, max_connections_per_ip_overrides = '10.0.0.2:1' }",
    );
    let mut slots = Vec::new();
    let mut delays_ms = |address| {
        let before = slots.len();
        slots.extend(std::iter::from_fn(|| {
            quotas.open(address, Stage::Unused, &settings)
        }));
        slots[before..]
            .iter()
            .map(|slot| slot.delay.as_millis())
            .collect::<Vec<_>>()
    };
    assert_eq!(delays_ms(host(1)), [0, 0, 0, 500, 1_000]);
    assert_eq!(delays_ms("::ffff:10.0.0.2".parse().unwrap()), [0]);
    SystemClock.sleep(Duration::from_secs(10)).await;
    assert_eq!(delays_ms(host(1)), [0]);
    let closed = [Closure::AddressRate, Closure::AddressFull].map(|why| quotas.closures(why));
    assert_eq!(closed, [1, 2]);
}

#[test]
fn limits_match_the_manual() {
    use sq_util::testing::assert_limit;
    assert_limit("Quota balances, per broker", MAX_BUCKETS);
    assert_limit("Clients with listed usage, per broker", MAX_CLIENTS);
}
