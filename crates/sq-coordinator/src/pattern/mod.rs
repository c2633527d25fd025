//! Subscription patterns: regular expressions in RE2 syntax, matched in bounded time and memory.

mod class;
mod syntax;
#[cfg(test)]
mod tests;

use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, WhichCaptures};
use regex_automata::{Anchored, Input};
use regex_syntax::hir::{Hir, Look};

use super::group::MAX_ID_BYTES;

/// Limit on a compiled pattern.
const MAX_NFA_BYTES: usize = 8 << 20;

/// A job ends once its lazy DFA has built this much. Time goes into building states, so this
/// bounds the job's time as well as its memory.
const DFA_CACHE_BYTES: usize = 4 << 20;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("{reason} at byte {at}")]
    Syntax { reason: &'static str, at: usize },
    #[error(
        "it is too large; with repetitions written out, the limit is {} characters and operators",
        syntax::MAX_SIZE
    )]
    TooLarge,
    #[error("it nests more than {} operators", syntax::MAX_DEPTH)]
    TooDeep,
    #[error("the broker is stopping")]
    Stopped,
}

impl PatternError {
    fn at(self, at: usize) -> Self {
        match self {
            Self::Syntax { reason, .. } => Self::Syntax { reason, at },
            other => other,
        }
    }
}

/// A compiled pattern, which must match a whole name, as in Kafka.
pub struct Pattern {
    dfa: DFA,
    cache: Cache,
}

impl Pattern {
    pub fn compile(pattern: &str) -> Result<Self, PatternError> {
        if pattern.len() > MAX_ID_BYTES {
            return Err(PatternError::TooLarge);
        }
        let whole = Hir::concat(vec![syntax::parse(pattern)?, Hir::look(Look::End)]);
        let config = thompson::Config::new()
            .which_captures(WhichCaptures::None)
            .nfa_size_limit(Some(MAX_NFA_BYTES));
        let nfa = thompson::Compiler::new()
            .configure(config)
            .build_from_hir(&whole)
            .map_err(|_| PatternError::TooLarge)?;
        // The largest patterns need a little more to hold their first few states.
        let config = DFA::config()
            .cache_capacity(DFA_CACHE_BYTES)
            .skip_cache_capacity_check(true);
        let dfa = DFA::builder()
            .configure(config)
            .build_from_nfa(nfa)
            .map_err(|_| PatternError::TooLarge)?;
        let cache = dfa.create_cache();
        Ok(Self { dfa, cache })
    }

    /// Whether matching has used up one job's share of work.
    pub fn has_filled_cache(&self) -> bool {
        self.cache.clear_count() > 0
    }

    pub fn is_match(&mut self, name: &str) -> bool {
        let input = Input::new(name).anchored(Anchored::Yes);
        // The search is configured never to give up.
        matches!(
            self.dfa.try_search_fwd(&mut self.cache, &input),
            Ok(Some(_))
        )
    }
}
