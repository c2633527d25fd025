//! Holds new connections to `limits.max_connection_rate`.
//!
//! They wait after they are accepted. In the listen backlog, one host's flood would be ahead of all others.

use std::net::IpAddr;

use sq_security::lanes::Lanes;
use sq_sim::Clock;

use crate::quota::Balance;

pub(super) struct Pace {
    addresses: Lanes,
    /// The rate, and its balance.
    balance: tokio::sync::Mutex<Option<(u32, Balance)>>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            addresses: Lanes::new(1),
            balance: None.into(),
        }
    }
}

impl Pace {
    /// `rate` gives the setting, which may change meanwhile.
    pub(super) async fn wait(
        &self,
        address: IpAddr,
        rate: impl Fn() -> Option<u32>,
        clock: &dyn Clock,
    ) {
        if rate().is_none() {
            return;
        }
        let _lane = self.addresses.enter(address).await;
        let mut current = self.balance.lock().await;
        let Some(rate) = rate() else { return };
        let kept = current.filter(|(old, _)| *old == rate);
        let (_, mut balance) = kept.unwrap_or((rate, Balance::full(rate.into(), clock.now())));
        let debt = balance.debt(1.0, clock.now());
        if !debt.is_zero() {
            clock.sleep(debt).await;
        }
        balance.charge(1.0, clock.now());
        *current = Some((rate, balance));
    }
}

#[tokio::test(start_paused = true)]
async fn a_flood_shares_the_rate_with_another_address() {
    let (pace, clock) = (Pace::default(), &sq_sim::SystemClock);
    let began = clock.now();
    let connect = async |host: u8| {
        pace.wait([10, 0, 0, host].into(), || Some(10), clock).await;
        (clock.now() - began).as_secs_f64().round()
    };
    let flood = futures_util::future::join_all([1; 200].map(&connect));
    let other = async {
        clock.sleep(std::time::Duration::from_secs(1)).await;
        connect(2).await
    };
    let (flood, other) = tokio::join!(flood, other);
    assert_eq!([flood[199], other].map(|s| s.to_string()), ["19", "1"]);
}
