//! Result slots for queued entries.

use std::task::Waker;

use slab::Slab;

/// An index into [`Slots`].
pub(super) type SlotId = usize;

/// Results that are pending or not yet taken. Slots are reused, so an append normally allocates nothing.
#[derive(Debug)]
pub(super) struct Slots<A> {
    slots: Slab<Slot<A>>,
}

#[derive(Debug)]
enum Slot<A> {
    Waiting(Option<Waker>),
    /// The caller is gone; the slot is freed when the result arrives.
    Abandoned,
    Answered(Answered<A>),
}

/// The result of a queued entry.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Answered<A> {
    /// An append completed.
    Append(A),
    /// A job was run.
    Job,
    /// The log closed or panicked before the job ran.
    Closed,
}

impl<A> Slots<A> {
    pub(super) fn new() -> Self {
        Self { slots: Slab::new() }
    }

    pub(super) fn allocate(&mut self) -> SlotId {
        self.slots.insert(Slot::Waiting(None))
    }

    /// Stores a result and returns the caller's waker.
    pub(super) fn answer(&mut self, id: SlotId, answer: Answered<A>) -> Option<Waker> {
        self.resolve(id, Slot::Answered(answer))
    }

    /// Takes the result if it is ready, and frees the slot.
    pub(super) fn fetch(&mut self, id: SlotId) -> Option<Answered<A>> {
        if !matches!(self.slots.get(id)?, Slot::Answered(_)) {
            return None;
        }
        let Slot::Answered(answer) = self.slots.remove(id) else {
            return None;
        };
        Some(answer)
    }

    /// Registers the waker for a result.
    pub(super) fn wait(&mut self, id: SlotId, waker: &Waker) {
        match self.slots.get_mut(id) {
            Some(Slot::Waiting(Some(known))) => known.clone_from(waker),
            Some(slot @ Slot::Waiting(None)) => *slot = Slot::Waiting(Some(waker.clone())),
            _ => {}
        }
    }

    /// Abandons a result and returns its waker.
    pub(super) fn abandon(&mut self, id: SlotId) -> Option<Waker> {
        self.resolve(id, Slot::Abandoned)
    }

    /// Records that the writer or the caller is done with a slot. The second of them frees it.
    fn resolve(&mut self, id: SlotId, next: Slot<A>) -> Option<Waker> {
        let slot = self.slots.get_mut(id)?;
        match (std::mem::replace(slot, next), &*slot) {
            (Slot::Waiting(waker), _) => return waker,
            (Slot::Abandoned, Slot::Answered(_)) | (Slot::Answered(_), Slot::Abandoned) => {
                self.slots.remove(id);
            }
            _ => {}
        }
        None
    }

    pub(super) fn waker(&self, id: SlotId) -> Option<&Waker> {
        match self.slots.get(id) {
            Some(Slot::Waiting(waker)) => waker.as_ref(),
            _ => None,
        }
    }

    pub(super) fn wakers(&self) -> impl Iterator<Item = &Waker> {
        self.slots.iter().filter_map(|(id, _)| self.waker(id))
    }

    /// The slots whose results are pending.
    pub(super) fn unanswered(&self) -> Vec<SlotId> {
        let open = |slot: &Slot<A>| matches!(slot, Slot::Waiting(_) | Slot::Abandoned);
        let slots = self.slots.iter();
        slots.filter(|(_, s)| open(s)).map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_reused() {
        let mut slots = Slots::new();
        let (a, b) = (slots.allocate(), slots.allocate());
        assert!(slots.answer(a, Answered::Append(1)).is_none());
        assert_eq!(slots.fetch(b), None);
        assert_eq!(slots.fetch(a), Some(Answered::Append(1)));
        assert_eq!(slots.allocate(), a);
        assert!(slots.abandon(a).is_none());
        assert_eq!(slots.unanswered(), [a, b]);
        assert!(slots.answer(a, Answered::Append(2)).is_none());
        assert_eq!(slots.allocate(), a);
        assert!(slots.answer(b, Answered::Append(3)).is_none());
        assert!(slots.abandon(b).is_none());
        assert_eq!(slots.allocate(), b);
        assert_eq!(slots.allocate(), 2);
    }
}
