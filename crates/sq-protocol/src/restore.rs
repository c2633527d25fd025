//! The `ClusterAdmin` commands behind `sq restore --topic`.

use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub enum RestoreCommand {}
