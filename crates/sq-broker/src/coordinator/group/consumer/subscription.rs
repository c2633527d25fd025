//! Resolves topic names and regular expressions to topics.

use regex_lite::{Regex, RegexBuilder};

use super::assignor::TopicSizes;
use crate::coordinator::group::context::Catalog;
use crate::coordinator::group::record::Subscription;

/// Limit on a compiled expression. Matching time is linear in this size.
const MAX_REGEX_BYTES: usize = 1 << 20;

/// Compiles an expression that must match a whole topic name, as in Kafka.
pub(super) fn compile(pattern: &str) -> Result<Regex, regex_lite::Error> {
    let build = |pattern: &str| {
        RegexBuilder::new(pattern)
            .size_limit(MAX_REGEX_BYTES)
            .build()
    };
    // Checked alone first, because the wrapper would balance a pattern such as `a)(b`.
    build(pattern)?;
    build(&format!("^(?:{pattern})$"))
}

/// The existing topics that a subscription selects.
pub(super) fn resolve(subscription: &Subscription, catalog: &dyn Catalog) -> TopicSizes {
    let names = subscription.topics.iter();
    let mut topics: Vec<_> = names.filter_map(|name| catalog.named(name)).collect();
    if !subscription.regex.is_empty()
        && let Ok(regex) = compile(&subscription.regex)
    {
        let viewer = subscription.viewer.clone().unwrap_or_default();
        topics.extend(
            catalog.all().into_iter().filter(|topic| {
                regex.is_match(topic.name) && catalog.is_visible(&viewer, topic.name)
            }),
        );
    }
    topics
        .iter()
        .map(|topic| (topic.id, topic.partitions))
        .collect()
}
