//! Append admission against the soft mark and the caps.

use std::time::Duration;

use super::{Roll, Trigger};
use crate::{Action, Refusal};

impl Roll {
    pub(super) fn append(&mut self, bytes: u64, records: u64, actions: &mut Vec<Action>) {
        if let Some(trigger) = self.passes_cap(bytes, self.active.age(self.now)) {
            self.active.trigger.get_or_insert(trigger);
            self.switch(actions);
        }
        // A frame larger than a segment gets one to itself.
        if !self.is_empty() && self.size_with(bytes) > self.limits.hard_bytes() {
            self.backpressure = true;
            actions.push(Action::Refuse(Refusal::Backpressure));
            return;
        }
        actions.push(Action::Write {
            segment: self.active.id,
            offset: self.next,
        });
        self.next = self.next.saturating_add(records);
        self.account(bytes);
    }

    /// Never rewinds below the committed offset or the active segment's base.
    pub(super) fn withdraw(&mut self, bytes: u64, records: u64) {
        let least = self.committed.max(self.active.base);
        self.next = self.next.saturating_sub(records).max(least);
        self.active.bytes = self.active.bytes.saturating_sub(bytes);
        self.active.durable = self.active.durable.min(self.next);
        if self.is_empty() {
            self.active.began = None;
        }
    }

    pub(super) fn account(&mut self, bytes: u64) {
        self.active.bytes = self.size_with(bytes);
        // Age counts from the first record, not the header.
        if !self.is_empty() {
            self.active.began.get_or_insert(self.now);
        }
        self.active.last_append = self.now;
    }

    /// The cap that a frame of `bytes` would exceed, if any.
    pub(super) fn passes_cap(&self, bytes: u64, age: Duration) -> Option<Trigger> {
        if self.is_empty() {
            None
        } else if self.size_with(bytes) > self.limits.cap_bytes {
            Some(Trigger::Size)
        } else if age >= self.limits.cap_age {
            Some(Trigger::Age)
        } else {
            None
        }
    }

    /// Sets the trigger once the soft mark is passed. Age does not trigger an idle segment.
    pub(super) fn judge(&mut self) {
        if self.is_empty() || self.active.trigger.is_some() {
            return;
        }
        let age = self.active.age(self.now);
        let idle = self.now.saturating_sub(self.active.last_append);
        if self.active.bytes >= self.limits.soft_bytes.min(self.limits.cap_bytes) {
            self.active.trigger = Some(Trigger::Size);
        } else if self.limits.soft_age < Duration::MAX
            && age >= self.limits.soft_age.min(self.limits.cap_age)
            && idle < self.limits.idle_after
        {
            self.active.trigger = Some(Trigger::Age);
        }
    }

    pub(super) fn seal_requested(&mut self) {
        if !self.is_empty() {
            self.active.trigger.get_or_insert(Trigger::Seal);
            self.active.at_once = true;
        }
    }

    /// Lifts backpressure so that rejected appends can retry.
    pub(super) fn relieve(&mut self, actions: &mut Vec<Action>) {
        if std::mem::take(&mut self.backpressure) {
            actions.push(Action::Resume);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.next == self.active.base
    }

    fn size_with(&self, bytes: u64) -> u64 {
        self.active.bytes.saturating_add(bytes)
    }
}
