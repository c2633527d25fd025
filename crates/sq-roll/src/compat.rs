//! Aliases that keep the public paths of version 0.1.0 working.

/// Former name of [`RetryPolicy`](crate::RetryPolicy).
pub use crate::limits::RetryPolicy as Patience;
