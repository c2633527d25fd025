//! The one sentence of a released broker that Raft depends on. It must never change.

/// How every release with clusters refuses a request that it does not know.
pub(super) const UNKNOWN_REQUEST: &str = "unknown request type";

/// A [`Transport`](super::Transport) reports a remote failure only as text.
pub(super) fn is_unknown_request(error: &dyn std::error::Error) -> bool {
    error.to_string().contains(UNKNOWN_REQUEST)
}

#[test]
fn a_released_refusal_is_recognized() {
    let error = |text| std::io::Error::other(text);
    assert!(is_unknown_request(&error("damaged: unknown request type")));
    assert!(!is_unknown_request(&error("timed out")));
}
