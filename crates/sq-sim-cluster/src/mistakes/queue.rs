//! A share group that reads the plain topic before and after a mistake.

use std::cell::RefCell;

use anyhow::{Result, ensure};
use sq_client::share::ShareSession;
use sq_protocol::share::ACCEPT;

use super::brokers::{Brokers, PATIENCE};
use super::ledger::{LOG, Ledger};
use crate::trace::now;

const MEMBER: &str = "worker";

/// Accepts the records below `end`, or a few more. It must get each committed one, and none twice.
pub(super) async fn work(ledger: &RefCell<Ledger>, brokers: &mut Brokers, end: i64) -> Result<()> {
    for (key, value) in [
        ("share.auto.offset.reset", "earliest"),
        ("share.isolation.level", "read_committed"),
    ] {
        brokers
            .retry(async |c| c.configure_group(LOG, key, value).await)
            .await?;
    }
    let topic = brokers
        .retry(async |c| c.share_heartbeat(LOG, MEMBER, true).await)
        .await?;
    let (key, mut deadline) = ((topic, LOG.index), now() + PATIENCE);
    loop {
        let round = brokers.retry(async |client| {
            let mut session = ShareSession::new(LOG.topic, MEMBER);
            let locked = client.share_fetch(&mut session, key, 4).await?;
            for (record, _) in &locked {
                session.acknowledge(key, record.offset..=record.offset, ACCEPT);
            }
            if !locked.is_empty() {
                client.share_acknowledge(&mut session).await?;
            }
            Ok(locked)
        });
        for (record, _) in round.await? {
            ledger.borrow_mut().accept(topic, &record)?;
            deadline = now() + PATIENCE;
        }
        let status = brokers.any(async |c| c.share_status(LOG).await).await;
        if status.is_ok_and(|status| status.progress.start().cast_signed() >= end) {
            return ledger.borrow().check_accepted(topic, end);
        }
        ensure!(
            now() < deadline,
            "liveness: the share group does not reach offset {end}"
        );
    }
}
