//! Selects topics and groups by name.

use anyhow::{Context as _, Result};
use regex_lite::Regex;
use sq_meta::internal::MirrorConfig;
use sq_util::quote::quote;

/// The topics of Kafka's own state. Not every source marks them as internal.
const INTERNAL: &str = "__consumer_offsets|__transaction_state|__share_group_state";

#[derive(Debug)]
pub(crate) struct Filter {
    included: Option<Regex>,
    excluded: Vec<Regex>,
}

impl Filter {
    pub(crate) fn of_topics(config: &MirrorConfig) -> Result<Self> {
        let mut filter = Self::new(&config.topics, &config.excluded_topics)?;
        filter.excluded.extend(compile(INTERNAL)?);
        Ok(filter)
    }

    pub(crate) fn of_groups(config: &MirrorConfig) -> Result<Self> {
        Self::new(&config.groups, &config.excluded_groups)
    }

    fn new(included: &str, excluded: &str) -> Result<Self> {
        Ok(Self {
            included: compile(included)?,
            excluded: compile(excluded)?.into_iter().collect(),
        })
    }

    pub(crate) fn selects(&self, name: &str) -> bool {
        self.included.as_ref().is_none_or(|re| re.is_match(name))
            && !self.excluded.iter().any(|re| re.is_match(name))
    }
}

/// A pattern must match the whole name. An empty one is no pattern.
fn compile(pattern: &str) -> Result<Option<Regex>> {
    // Alone first, because the brackets would balance a pattern such as `a)|(b`.
    let whole = || Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?s:{pattern})$")));
    let compiled = (!pattern.is_empty()).then(whole).transpose();
    compiled.with_context(|| format!("{:?} is not a regular expression", quote(pattern)))
}

#[test]
fn patterns_match_whole_names_and_never_kafkas_state() {
    let selected = |topics: &str, excluded: &str| {
        let config = MirrorConfig {
            topics: topics.into(),
            excluded_topics: excluded.into(),
            ..MirrorConfig::default()
        };
        let filter = Filter::of_topics(&config)?;
        let names = ["a", "ab", "b", "_schemas", "__consumer_offsets"].into_iter();
        anyhow::Ok(names.filter(|n| filter.selects(n)).collect::<Vec<_>>())
    };
    assert_eq!(selected("", "").unwrap(), ["a", "ab", "b", "_schemas"]);
    assert_eq!(selected("a|b", "").unwrap(), ["a", "b"]);
    assert_eq!(selected(".*", "a.*").unwrap(), ["b", "_schemas"]);
    for invalid in ["*", "a)|(b"] {
        let error = selected(invalid, "").unwrap_err().to_string();
        assert!(error.ends_with("is not a regular expression"), "{error}");
    }
}
