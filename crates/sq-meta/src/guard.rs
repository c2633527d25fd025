//! A reference to the applied state that must be short-lived.

use std::ops::Deref;
use std::sync::Arc;

use crate::MetaState;

/// The applied state. While it is held, the next change must copy what it modifies, so Clippy refuses
/// one that is held across an `await`.
#[derive(Clone, Debug)]
pub struct StateGuard(Arc<MetaState>);

impl StateGuard {
    /// For work that needs one version of the state throughout, and accepts the cost of a copy.
    pub fn keep(self) -> Arc<MetaState> {
        self.0
    }
}

impl From<Arc<MetaState>> for StateGuard {
    fn from(state: Arc<MetaState>) -> Self {
        Self(state)
    }
}

impl Deref for StateGuard {
    type Target = MetaState;

    fn deref(&self) -> &MetaState {
        &self.0
    }
}
