//! The filter of `ListTransactions` by a pattern of transactional ids (KIP-1152).

use kafka_protocol::messages::list_transactions_response::TransactionState;
use regex_lite::{Regex, RegexBuilder};
use sq_coordinator::pattern::Pattern;
use sq_protocol::ResponseError;
use sq_protocol::batch::decoding::Decoding;

/// A job matches about this many bytes of ids, so that a slow pattern takes turns with others.
const JOB_BYTES: usize = 16 << 10;

/// Limit on the compiled pattern for ids outside ASCII.
const UNICODE_REGEX_BYTES: usize = 1 << 20;

/// [`Pattern`] has Kafka's syntax, but matches only ASCII. An id may have any character.
struct IdPattern {
    ascii: Pattern,
    /// `None` for syntax that `regex_lite` lacks, such as `\Q` and `\p`.
    unicode: Option<Regex>,
}

impl IdPattern {
    fn compile(pattern: &str) -> Option<Self> {
        Some(Self {
            ascii: Pattern::compile(pattern).ok()?,
            unicode: RegexBuilder::new(&format!(r"\A(?:{pattern})\z"))
                .size_limit(UNICODE_REGEX_BYTES)
                .build()
                .ok(),
        })
    }

    fn is_match(&mut self, id: &str) -> bool {
        let is_other = |c: char| !c.is_ascii() || c == '\n';
        match &self.unicode {
            _ if !id.contains(is_other) => self.ascii.is_match(id),
            Some(regex) => regex.is_match(id),
            // A dot and a negated class match this control character.
            None => self.ascii.is_match(&id.replace(is_other, "\x7f")),
        }
    }
}

/// Keeps the transactions whose whole id matches. An empty pattern keeps all.
pub(super) async fn filter(
    executor: &Decoding,
    pattern: &str,
    listed: Vec<TransactionState>,
) -> Result<Vec<TransactionState>, ResponseError> {
    if pattern.is_empty() {
        return Ok(listed);
    }
    let (pattern, panicked) = (pattern.to_owned(), ResponseError::UnknownServerError);
    let compiled = executor.run(move || IdPattern::compile(&pattern).map(Box::new));
    let compiled = compiled.await.ok_or(panicked)?;
    let mut pattern = compiled.ok_or(ResponseError::InvalidRegularExpression)?;
    let (mut rest, mut kept) = (listed.into_iter(), Vec::new());
    while !rest.as_slice().is_empty() {
        let job = executor.run(move || {
            let mut bytes = 0;
            while bytes < JOB_BYTES
                && let Some(state) = rest.next()
            {
                bytes += state.transactional_id.len();
                kept.extend(pattern.is_match(&state.transactional_id).then_some(state));
            }
            (pattern, rest, kept)
        });
        (pattern, rest, kept) = job.await.ok_or(panicked)?;
    }
    Ok(kept)
}

#[test]
fn the_ids_of_every_job_are_matched() {
    let state = |n| {
        TransactionState::default()
            .with_transactional_id(crate::handlers::text(format!("é{n:0>500}")).into())
    };
    for pattern in [r"é\d*7", r".\Q0\E*\d?7"] {
        let all = (0..100).map(state).collect();
        let kept = crate::testing::block_on(filter(&Decoding::inline(), pattern, all));
        assert_eq!(kept, Ok((7..100).step_by(10).map(state).collect()));
    }
}
