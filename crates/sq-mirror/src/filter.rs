//! Selects topics and groups by name. A filter is a regular expression, or a list of them with commas.

use anyhow::{Context as _, Result};
use regex_lite::Regex;
use sq_meta::MirrorConfig;
use sq_util::quote::quote;

/// The topics of Kafka's own state. Not every source marks them as internal.
const INTERNAL: [&str; 3] = [
    "__consumer_offsets",
    "__transaction_state",
    "__share_group_state",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    Selected,
    /// The filter of what to copy does not match it.
    Unmatched,
    Excluded,
}

#[derive(Debug)]
pub(crate) struct Filter {
    /// `topic` or `group`.
    noun: &'static str,
    included: Option<Pattern>,
    excluded: Option<Pattern>,
    internal: &'static [&'static str],
}

#[derive(Debug)]
struct Pattern {
    /// A group's id may have a comma.
    whole: Regex,
    items: Vec<(String, Regex)>,
}

impl Filter {
    pub(crate) fn of_topics(config: &MirrorConfig) -> Result<Self> {
        Ok(Self {
            noun: "topic",
            included: Pattern::new(&config.topics)?,
            excluded: Pattern::new(&config.excluded_topics)?,
            internal: &INTERNAL,
        })
    }

    pub(crate) fn of_groups(config: &MirrorConfig) -> Result<Self> {
        Ok(Self {
            noun: "group",
            included: Pattern::new(&config.groups)?,
            excluded: Pattern::new(&config.excluded_groups)?,
            internal: &[],
        })
    }

    pub(crate) fn selection(&self, name: &str) -> Selection {
        if self.internal.contains(&name) || self.excluded.as_ref().is_some_and(|p| p.matches(name))
        {
            Selection::Excluded
        } else if self.included.as_ref().is_none_or(|p| p.matches(name)) {
            Selection::Selected
        } else {
            Selection::Unmatched
        }
    }

    pub(crate) fn selects(&self, name: &str) -> bool {
        self.selection(name) == Selection::Selected
    }

    /// The patterns of what to copy that match none of `names`.
    pub(crate) fn unmatched(&self, names: &[&str]) -> Vec<&str> {
        self.included
            .iter()
            .flat_map(|p| p.unmatched(names))
            .collect()
    }

    /// A line for each pattern of either kind that matches none of `names`.
    pub(crate) fn warnings(&self, names: &[&str]) -> Vec<String> {
        let (noun, kinds) = (
            self.noun,
            [("", &self.included), ("exclude-", &self.excluded)],
        );
        let lines = kinds.into_iter().flat_map(|(prefix, pattern)| {
            let items = pattern.iter().flat_map(|p| p.unmatched(names));
            items.map(move |item| {
                format!(
                    "--{prefix}{noun}s '{}' matches no {noun} that the source lists",
                    quote(item)
                )
            })
        });
        lines.collect()
    }
}

impl Pattern {
    /// An empty text is no pattern.
    fn new(text: &str) -> Result<Option<Self>> {
        if text.is_empty() {
            return Ok(None);
        }
        let whole = compile(text);
        let whole =
            whole.with_context(|| format!("{:?} is not a regular expression", quote(text)))?;
        let items = items(text).filter_map(|item| Some((item.to_owned(), compile(item).ok()?)));
        let items = items.collect();
        Ok(Some(Self { whole, items }))
    }

    fn matches_item(&self, name: &str) -> bool {
        self.items.iter().any(|(_, item)| item.is_match(name))
    }

    fn matches(&self, name: &str) -> bool {
        self.whole.is_match(name) || self.matches_item(name)
    }

    fn unmatched(&self, names: &[&str]) -> Vec<&str> {
        let is_no_list = |name: &&str| self.whole.is_match(name) && !self.matches_item(name);
        if names.iter().any(is_no_list) {
            return Vec::new();
        }
        let items = self.items.iter();
        let unmatched = items.filter(|(_, item)| !names.iter().any(|name| item.is_match(name)));
        unmatched.map(|(text, _)| text.as_str()).collect()
    }
}

/// Splits at the commas and bars that are neither escaped nor in brackets.
fn items(text: &str) -> impl Iterator<Item = &str> {
    let (mut depth, mut is_escaped) = (0_usize, false);
    let parts = text.split(move |c| {
        match c {
            _ if std::mem::take(&mut is_escaped) => {}
            '\\' => is_escaped = true,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth = depth.saturating_sub(1),
            _ => return depth == 0 && matches!(c, ',' | '|'),
        }
        false
    });
    parts.map(str::trim).filter(|item| !item.is_empty())
}

/// A pattern must match the whole name.
fn compile(pattern: &str) -> Result<Regex, regex_lite::Error> {
    // Alone first, because the brackets would balance a pattern such as `a)|(b`.
    Regex::new(pattern).and_then(|_| Regex::new(&format!("^(?s:{pattern})$")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(included: &str, excluded: &str) -> MirrorConfig {
        MirrorConfig {
            topics: included.into(),
            excluded_topics: excluded.into(),
            groups: included.into(),
            excluded_groups: excluded.into(),
            ..MirrorConfig::default()
        }
    }

    #[test]
    fn patterns_match_whole_names_and_never_kafkas_state() {
        let selected = |topics: &str, excluded: &str| {
            let filter = Filter::of_topics(&config(topics, excluded))?;
            let names = ["a", "ab", "b", "_schemas", "__consumer_offsets"].into_iter();
            anyhow::Ok(names.filter(|n| filter.selects(n)).collect::<Vec<_>>())
        };
        assert_eq!(selected("", "").unwrap(), ["a", "ab", "b", "_schemas"]);
        assert_eq!(selected("a|b", "").unwrap(), ["a", "b"]);
        assert_eq!(selected(".*", "a.*").unwrap(), ["b", "_schemas"]);
        assert_eq!(selected("[ab]{2,3}, b", "").unwrap(), ["ab", "b"]);
        for invalid in ["*", "a)|(b"] {
            let error = selected(invalid, "").unwrap_err().to_string();
            assert!(error.ends_with("is not a regular expression"), "{error}");
        }
    }

    #[test]
    fn groups_take_lists_and_ids_with_commas() {
        let names = ["a", "b", "c", "a,b"];
        for (included, excluded, expected) in [
            ("a, c", "", vec!["a", "c"]),
            ("", "b,c", vec!["a", "a,b"]),
            ("a,b", "", vec!["a", "b", "a,b"]),
            ("a[,]b", "", vec!["a,b"]),
        ] {
            let filter = Filter::of_groups(&config(included, excluded)).unwrap();
            let selected = names.into_iter().filter(|name| filter.selects(name));
            assert_eq!(selected.collect::<Vec<_>>(), expected);
        }
    }

    #[test]
    fn each_pattern_that_matches_nothing_is_reported() {
        let filter = Filter::of_groups(&config("a,biling|(c|d)", "tmp-.*")).unwrap();
        let expected = [
            "--groups 'biling' matches no group that the source lists",
            "--exclude-groups 'tmp-.*' matches no group that the source lists",
        ];
        assert_eq!(filter.warnings(&["a", "billing", "c"]), expected);
        let filter = Filter::of_groups(&config("x,y", "")).unwrap();
        assert!(filter.warnings(&["x,y"]).is_empty());
    }
}
