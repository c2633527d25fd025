//! Takes records from a session's partitions, which take turns.
//!
//! 1. The partition that has waited longest for this session comes first.
//! 2. Reads start in that order, in only as many partitions as the fetch has room for.
//! 3. The fetch briefly waits for those reads, so that a quick one does not take the turn of a slow one.
//! 4. Without records by then, it waits in line at every partition, and ends as soon as one has some.

use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::share_fetch_response::AcquiredRecords;
use sq_coordinator::share::{Demand, Key};
use sq_meta::TopicId;
use sq_partition::Partition;
use sq_protocol::ResponseError;
use sq_sim::Instant;
use sq_sim::task::timeout;
use tokio::sync::Notify;

use super::exchange::{Exchange, reader};
use crate::handlers::fetch::fair_share;
use crate::handlers::{RequestContext, wire_offset};
use crate::share::{Attachment, Delivery, Entry, Session, TURN_MS, TopicPartition, Turn};

/// How long a fetch still waits after an error. Clients send the next one without a pause.
const ERROR_WAIT: Duration = Duration::from_millis(100);

/// A partition that the session fetches.
type Target<'a> = (
    TopicPartition,
    Result<Partition, ResponseError>,
    &'a mut Entry,
);

#[derive(Clone, Copy, PartialEq)]
enum Step {
    /// Steps 2 and 3.
    InOrder,
    /// Step 4.
    Anywhere,
    /// There is no time to wait, so it takes what has been read, and starts reads for the next fetch.
    Last,
}

struct Fetch {
    /// Its number in the session.
    number: usize,
    demand: Demand,
    wake: Arc<Notify>,
    step: Step,
    /// The records that it expects from reads that have not ended.
    expected: u64,
    has_failed: bool,
}

impl Exchange<'_> {
    fn targets<'s>(&mut self, session: &'s mut Session) -> Vec<Target<'s>> {
        let fetched = session
            .partitions
            .iter_mut()
            .filter(|(_, entry)| entry.is_fetched);
        let mut targets: Vec<_> = fetched
            .map(|(key, entry)| (*key, self.find(*key), entry))
            .collect();
        targets.sort_by_key(|(_, _, entry)| entry.last_served);
        targets
    }

    pub(super) async fn fetch(
        &mut self,
        context: &RequestContext,
        turn: &mut Turn,
        demand: Demand,
        deadline: Instant,
    ) {
        turn.session.fetches += 1;
        let mut fetch = Fetch {
            number: turn.session.fetches,
            demand,
            wake: Arc::default(),
            step: Step::InOrder,
            expected: 0,
            has_failed: false,
        };
        let (wanted, mut hurry) = (turn.wanted(), context.respond_now.clone());
        let mut targets = self.targets(&mut turn.session);
        // Records for a client that has left would use up a delivery.
        if !*hurry.borrow() {
            tokio::select! {
                biased;
                // An error means that the connection is closed.
                _ = hurry.wait_for(|hurry| *hurry) => {}
                () = self.collect(context, &mut targets, &mut fetch, deadline) => {}
                () = wanted => {}
            }
        }
        if fetch.demand.is_first {
            let attachments = targets.iter().flat_map(|(_, _, entry)| &entry.attachment);
            attachments.for_each(Attachment::expect_return);
        }
        stop_waiting(&mut targets);
        if let Some(meter) = &context.meter {
            let records = self
                .partitions
                .values()
                .filter_map(|data| data.records.as_ref());
            meter.charge_fetch(records.map(bytes::Bytes::len).sum());
        }
    }

    /// Makes passes until the fetch has its records or its time is up. It may be cancelled.
    async fn collect(
        &mut self,
        context: &RequestContext,
        targets: &mut [Target<'_>],
        fetch: &mut Fetch,
        mut deadline: Instant,
    ) {
        let (clock, mut in_order_until) = (&*self.broker.clock, None);
        loop {
            let meter = context.meter.as_deref().filter(|_| fetch.demand.is_first);
            if let Some(meter) = meter.filter(|meter| !meter.try_fetch(0)) {
                stop_waiting(targets);
                let _paused = self.presence.pause();
                // After a change of the quotas, only the next request has the new ones.
                if clock.now() >= deadline || meter.fetch_turn().await.is_none() {
                    return;
                }
                continue;
            }
            let now = clock.now();
            let patience =
                Duration::from_millis(TURN_MS).min(deadline.saturating_duration_since(now) / 2);
            let in_order_until = *in_order_until.get_or_insert(now + patience);
            fetch.step = match now {
                _ if now >= deadline => Step::Last,
                _ if now >= in_order_until => Step::Anywhere,
                _ => Step::InOrder,
            };
            self.pass(targets, fetch);
            if fetch.has_failed {
                deadline = deadline.min(now + ERROR_WAIT);
            }
            let until = match fetch.step {
                Step::InOrder if fetch.expected > 0 => in_order_until,
                Step::InOrder | Step::Anywhere if fetch.demand.is_first => deadline,
                _ => return,
            };
            let left = until.saturating_duration_since(clock.now());
            if timeout(clock, left, fetch.wake.notified()).await.is_none() && until == deadline {
                return;
            }
        }
    }

    /// Takes what the partitions have now.
    fn pass(&mut self, targets: &mut [Target<'_>], fetch: &mut Fetch) {
        fetch.demand.max_bytes = fetch.demand.max_bytes.min(fair_share(&self.budget));
        fetch.expected = 0;
        for (key, partition, entry) in targets {
            if entry.last_served == fetch.number {
                continue;
            }
            let partition = partition.as_ref().map_err(|error| *error);
            let result = partition.and_then(|partition| self.visit(*key, partition, entry, fetch));
            let error_code = result.as_ref().err().map_or(0, ResponseError::code);
            if error_code != 0 {
                fetch.has_failed = true;
                self.partitions.entry(*key).or_default();
                entry
                    .attachment
                    .iter_mut()
                    .for_each(Attachment::stop_waiting);
            }
            self.partitions
                .entry(*key)
                .and_modify(|data| data.error_code = error_code);
            if let Ok(Some(delivery)) = result {
                entry.last_served = fetch.number;
                if self.add(*key, delivery, &mut fetch.demand) {
                    return;
                }
            }
        }
    }

    /// Returns whether the response is full.
    fn add(&mut self, key: TopicPartition, delivery: Delivery, demand: &mut Demand) -> bool {
        let acquired = delivery.acquired;
        if self.broker.metrics.is_some()
            && let Some(topic) = self
                .broker
                .topics
                .current()
                .by_id(TopicId::from_uuid(key.0))
        {
            let bytes = delivery.records.len() as u64;
            topic.traffic.fetched.add(acquired.records, bytes);
        }
        demand.is_first = false;
        demand.max_records = demand.max_records.saturating_sub(acquired.records);
        demand.max_bytes = demand.max_bytes.saturating_sub(acquired.bytes);
        let runs = acquired.runs.iter().map(|(offsets, delivery)| {
            AcquiredRecords::default()
                .with_first_offset(wire_offset(offsets.start))
                .with_last_offset(wire_offset(offsets.end - 1))
                .with_delivery_count((*delivery).try_into().unwrap_or(i16::MAX))
        });
        let data = self.partitions.entry(key).or_default();
        (data.acquired_records, data.records) = (runs.collect(), Some(delivery.records));
        self.memory.merge(delivery.memory);
        acquired.is_alone || demand.max_records == 0 || demand.max_bytes == 0
    }

    /// Takes a partition's records, starts its read, or leaves it for later.
    fn visit(
        &self,
        key: TopicPartition,
        partition: &Partition,
        entry: &mut Entry,
        fetch: &mut Fetch,
    ) -> Result<Option<Delivery>, ResponseError> {
        let log = reader(partition).map(|reader| reader.start_offset()..reader.high_watermark())?;
        let current = entry
            .attachment
            .take()
            .filter(|held| held.is_current(partition.leader_epoch()));
        let attachment = match current {
            Some(attachment) => attachment,
            None => self.broker.shares.attach(
                (self.user.as_str(), &self.presence),
                Key::new(self.group_id, key),
                partition,
                &self.config,
            )?,
        };
        let attachment = entry.attachment.insert(attachment);
        let unread = if fetch.step == Step::Anywhere {
            0
        } else {
            attachment.unread(&log)
        };
        if unread == 0 && (fetch.expected == 0 || fetch.step == Step::Last) {
            return attachment.acquire(
                (fetch.demand, &self.config),
                log.start,
                &fetch.wake,
                &self.budget,
            );
        }
        let max_records = fetch.demand.max_records.saturating_sub(fetch.expected);
        if unread > 0 && max_records > 0 {
            fetch.expected = fetch.expected.saturating_add(unread);
            attachment.wait(
                Demand {
                    max_records,
                    ..fetch.demand
                },
                &fetch.wake,
            );
        } else {
            attachment.stop_waiting();
        }
        Ok(None)
    }
}

fn stop_waiting(targets: &mut [Target<'_>]) {
    let attachments = targets
        .iter_mut()
        .filter_map(|(_, _, entry)| entry.attachment.as_mut());
    attachments.for_each(Attachment::stop_waiting);
}
