//! A group's consumer. Like real ones, it knows its position by the topic's name, and keeps it until it has to join again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use sq_sim::Clock;

use super::{ORDERS, Traffic};
use crate::client::{Member, Position};
use crate::consumer::{Fetched, unpack};
use crate::host::Turmoil;
use crate::mistakes::brokers::{BACKOFF, Brokers};
use crate::trace::now;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What a consumer has done.
#[derive(Default)]
pub(super) struct Progress {
    /// Set to make it stop at its next commit. It stays a member.
    pub(super) pauses: Cell<bool>,
    pub(super) is_paused: Cell<bool>,
    /// The offset of the last acknowledged commit.
    pub(super) committed: Cell<i64>,
    /// The offset below which it must not read the first topic again.
    pub(super) floor: Cell<i64>,
    /// Each batch that it got, with the floor at that time.
    reads: RefCell<Vec<(Bytes, i64)>>,
}

impl Progress {
    /// Checks how it has read these batches. A batch of another topic differs at least in its leader epoch.
    pub(super) fn check(&self, group: &str, stored: &[Fetched]) -> Result<()> {
        let offsets: BTreeMap<_, _> = stored
            .iter()
            .map(|b| (&b.bytes, b.header.base_offset))
            .collect();
        let mut next = 0;
        for (bytes, floor) in &*self.reads.borrow() {
            if let Some(&offset) = offsets.get(bytes) {
                ensure!(
                    offset <= next,
                    "safety: {group} skipped from offset {next} to {offset}"
                );
                ensure!(
                    offset >= *floor,
                    "safety: {group} read offset {offset} after it had committed {floor}"
                );
                next = next.max(offset + 1);
            }
        }
        ensure!(
            usize::try_from(next)? == stored.len(),
            "safety: {group} got no record from offset {next} on"
        );
        Ok(())
    }
}

struct Consumer {
    coordinators: Brokers,
    leaders: Brokers,
    member: Member,
    progress: Rc<Progress>,
    position: Option<Position>,
    /// The highest leader epoch that it has seen, and the one in which its position is valid.
    current: i32,
    validated: i32,
}

pub(super) async fn consume(
    [mut coordinators, leaders]: [Brokers; 2],
    member: Member,
    progress: Rc<Progress>,
    traffic: Rc<Traffic>,
) -> Result<()> {
    coordinators
        .retry(async |c| c.find_coordinator().await)
        .await?;
    let mut consumer = Consumer {
        coordinators,
        leaders,
        member,
        progress,
        position: None,
        current: -1,
        validated: -1,
    };
    let mut next_heartbeat = now();
    while !traffic.is_read.get() {
        if consumer.member.epoch == 0 || now() >= next_heartbeat {
            consumer.heartbeat().await;
            next_heartbeat = now() + HEARTBEAT_INTERVAL;
        }
        if let Err(error) = consumer.poll().await {
            tracing::debug!("{} cannot read: {error}", consumer.member.group);
            Turmoil.sleep(BACKOFF).await;
        }
    }
    Ok(())
}

impl Consumer {
    async fn heartbeat(&mut self) {
        let (member, position) = (&mut self.member, &mut self.position);
        let beat = self.coordinators.any(async |client| {
            if member.epoch == 0 {
                *position = None;
            }
            client.heartbeat(member).await
        });
        beat.await.ok();
    }

    async fn poll(&mut self) -> Result<()> {
        let progress = Rc::clone(&self.progress);
        progress
            .is_paused
            .set(progress.is_paused.get() && progress.pauses.get());
        ensure!(
            self.member.epoch > 0 && !progress.is_paused.get(),
            "not reading"
        );
        let (mut position, current) = (self.valid_position().await?, self.current);
        let fetch = self
            .leaders
            .any(async |c| c.fetch_in(ORDERS, current, position.offset).await);
        let answer = fetch.await.inspect_err(|error| {
            if error.downcast_ref() == Some(&ResponseError::OffsetOutOfRange) {
                self.position = Some(Position {
                    offset: 0,
                    epoch: -1,
                });
            }
        })?;
        for batch in unpack(ORDERS, &answer)? {
            position = Position {
                offset: batch.header.last_offset() + 1,
                epoch: batch.header.leader_epoch,
            };
            progress
                .reads
                .borrow_mut()
                .push((batch.bytes, progress.floor.get()));
        }
        self.position = Some(position);
        let member = &mut self.member;
        let commit = self.coordinators.any(async |client| {
            ensure!(member.epoch > 0, "no member");
            client.commit_as(member, position).await
        });
        commit.await?;
        progress.committed.set(position.offset);
        progress.is_paused.set(progress.pauses.get());
        Ok(())
    }

    async fn valid_position(&mut self) -> Result<Position> {
        let epoch = self
            .leaders
            .any(async |c| c.leader_epoch(ORDERS).await)
            .await?;
        self.current = self.current.max(epoch);
        if self.position.is_none() {
            let member = &self.member;
            let committed = self
                .coordinators
                .any(async |c| c.committed_position(member).await);
            (self.position, self.validated) = (Some(committed.await?), -1);
        }
        let (position, current) = (self.position.as_mut().context("no position")?, self.current);
        if self.validated != current && position.epoch >= 0 {
            let end = self
                .leaders
                .any(async |c| c.validate(ORDERS, current, *position).await)
                .await?;
            position.offset = position.offset.min(end);
        }
        position.offset = position.offset.max(0);
        self.validated = current;
        Ok(*position)
    }
}
