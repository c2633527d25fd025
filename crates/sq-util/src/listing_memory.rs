//! The node-wide memory for listings: reads whose response grows with the broker's state, however
//! small the request is.
//!
//! Clients and admin tools have a pool each, so that unread listings of transactions or groups do
//! not hold up metadata.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use crate::budget::{Budget, MemoryPermit};

/// How many responses of one API may be partly built. Their size is not known yet.
const MAX_PARTLY_BUILT: usize = 2;

/// Who asks for a listing, and how it is built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listing {
    /// Producers and consumers need it.
    Client,
    /// It is built in one step, so the threads limit how many are under way.
    Admin,
    /// It waits between its parts. The value is the API key.
    AdminInParts(i16),
}

/// The pools, and the turns to build a response.
#[derive(Debug)]
pub struct ListingMemory {
    clients: Budget,
    admins: Budget,
    /// By API key, so that a stalled coordinator holds up only the listings that need it.
    turns: Arc<Mutex<BTreeMap<i16, Budget>>>,
}

impl ListingMemory {
    pub(crate) fn new(pool_bytes: usize) -> Self {
        Self {
            clients: Budget::new(pool_bytes),
            admins: Budget::new(pool_bytes),
            turns: Arc::default(),
        }
    }

    pub(crate) fn of(&self, user: &str) -> Self {
        Self {
            clients: self.clients.of(user),
            admins: self.admins.of(user),
            turns: Arc::clone(&self.turns),
        }
    }

    /// The pool that holds a built response until it is sent.
    pub fn pool(&self, listing: Listing) -> &Budget {
        match listing {
            Listing::Client => &self.clients,
            Listing::Admin | Listing::AdminInParts(_) => &self.admins,
        }
    }

    /// Waits until a response may be built. The holder must not wait for memory or for a client.
    pub async fn turn(&self, listing: Listing) -> MemoryPermit {
        let Listing::AdminInParts(key) = listing else {
            return MemoryPermit::nothing();
        };
        let turns = {
            let mut all = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
            let turns = all.entry(key);
            turns
                .or_insert_with(|| Budget::new(MAX_PARTLY_BUILT))
                .clone()
        };
        turns.take(1).await
    }
}
