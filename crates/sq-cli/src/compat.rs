//! Auto traits of version 0.1.0 that the current fields lack.

use std::panic::{RefUnwindSafe, UnwindSafe};

impl UnwindSafe for crate::Client {}
impl RefUnwindSafe for crate::Client {}
