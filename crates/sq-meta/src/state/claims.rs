//! The claims by which a cluster shows that it is the only writer of its bucket.
//!
//! A broker announces a claim here, writes it to the bucket, and then confirms it. A claim in the
//! bucket that is later than the current one and was not announced is therefore another copy's.

use std::collections::BTreeSet;

use super::MetaState;
use crate::state::outcome::Rejection;

/// Far more than the brokers that start at once. Only a crash or a failing bucket leaves one behind.
const MAX_ATTEMPTS: usize = 4096;

/// The name of an object in the bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Claim {
    /// Above that of every earlier confirmed claim. 0 for no claim.
    pub generation: u64,
    /// Random, so that two copies of a cluster make different claims.
    pub id: u64,
}

/// This cluster's claims.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claims {
    /// The last one that is known to be in the bucket.
    pub current: Claim,
    /// Later ones that may be there.
    pub attempts: BTreeSet<Claim>,
}

impl MetaState {
    /// The cluster's claims on its bucket.
    pub fn claims(&self) -> &Claims {
        &self.claims
    }

    pub(super) fn attempt_claim(&mut self, claim: Claim) -> Result<(), Rejection> {
        let claims = &mut self.claims;
        if claim.generation <= claims.current.generation {
            return Err(Rejection::Conflict);
        }
        if !claims.attempts.contains(&claim) {
            if claims.attempts.len() >= MAX_ATTEMPTS {
                claims.attempts.pop_first();
            }
            claims.attempts.insert(claim);
            self.revision += 1;
        }
        Ok(())
    }

    pub(super) fn confirm_claim(&mut self, claim: Claim) -> Result<(), Rejection> {
        let claims = &mut self.claims;
        if claims.attempts.contains(&claim) {
            claims.current = claim;
            claims
                .attempts
                .retain(|attempt| attempt.generation > claim.generation);
            self.revision += 1;
        }
        (claims.current == claim)
            .then_some(())
            .ok_or(Rejection::Conflict)
    }
}
