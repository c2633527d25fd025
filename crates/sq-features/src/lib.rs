//! Has no code. As a default member of the workspace, it turns on sq-broker's `jemalloc` feature for
//! the `sq` binary, and leaves it off for programs that embed sq-broker.
