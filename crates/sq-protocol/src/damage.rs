//! The `ClusterAdmin` commands behind the remedies for damaged records.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub enum DamageCommand {}
