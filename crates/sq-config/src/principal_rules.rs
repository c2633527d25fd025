//! Kafka's `ssl.principal.mapping.rules`, which turn a certificate's subject into a user name.
//!
//! The text is a list of `DEFAULT` and `RULE:PATTERN/REPLACEMENT/`, which `L` or `U` may follow.

use regex_lite::{Captures, Regex};
use sq_util::quote::quote;
use toml::Value;

use super::ConfigError;
use super::value::{Show, list, text};

const DEFAULT: &str = "DEFAULT";
const SYNTAX: &str = "expected DEFAULT or RULE:PATTERN/REPLACEMENT/, which L or U may follow, with commas between rules";

/// The first rule that matches a subject applies.
#[derive(Clone, Debug)]
pub struct PrincipalRules {
    text: String,
    /// `None` keeps the subject.
    rules: Vec<Option<Rule>>,
}

#[derive(Clone, Debug)]
struct Rule {
    whole: Regex,
    pattern: Regex,
    replacement: Vec<Piece>,
    fold_case: fn(&str) -> String,
}

#[derive(Clone, Copy, Debug)]
enum Piece {
    Literal(char),
    Group(usize),
}

impl Default for PrincipalRules {
    fn default() -> Self {
        Self {
            text: DEFAULT.to_owned(),
            rules: vec![None],
        }
    }
}

impl PartialEq for PrincipalRules {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for PrincipalRules {}

impl Show for PrincipalRules {
    fn show(&self) -> Option<Value> {
        Some(self.text.clone().into())
    }
}

/// Kafka's text, or an array of rules.
pub(super) fn principal_rules(
    key: &'static str,
    value: &Value,
) -> Result<PrincipalRules, ConfigError> {
    let joined = match value {
        Value::Array(_) => list(key, value, |key, rule| text(key, rule).map(str::to_owned))?,
        _ => vec![text(key, value)?.to_owned()],
    };
    PrincipalRules::parse(&joined.join(",")).map_err(|reason| ConfigError::Rules { key, reason })
}

impl PrincipalRules {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let is_separator = |c: char| c == ',' || c.is_whitespace();
        let (mut rules, mut rest) = (Vec::new(), text.trim_start_matches(is_separator));
        while !rest.is_empty() || rules.is_empty() {
            let failed = |reason| format!("at {:?}: {reason}", quote(rest));
            let (rule, after) = match rest.strip_prefix(DEFAULT) {
                Some(after) => (None, after),
                None => Rule::parse(rest)
                    .map(|(rule, after)| (Some(rule), after))
                    .map_err(failed)?,
            };
            if after.trim_start().starts_with(|c| c != ',') {
                return Err(failed(SYNTAX.to_owned()));
            }
            rules.push(rule);
            rest = after.trim_start_matches(is_separator);
        }
        let text = text.to_owned();
        Ok(Self { text, rules })
    }

    /// The user name of a subject in the form of RFC 2253. `None` if no rule gives it one.
    pub fn user_name(&self, subject: &str) -> Option<String> {
        let mut rules = self.rules.iter();
        match rules.find(|rule| {
            rule.as_ref()
                .is_none_or(|rule| rule.whole.is_match(subject))
        })? {
            Some(rule) => Some(rule.apply(subject)).filter(|name| !name.is_empty()),
            None => Some(subject.to_owned()),
        }
    }
}

/// Splits at the first `/` that no backslash escapes.
fn split_at_slash(text: &str) -> Option<(&str, &str)> {
    let mut is_escaped = false;
    text.split_once(|c| {
        let is_end = c == '/' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        is_end
    })
}

impl Rule {
    /// Also returns the text after the rule.
    fn parse(text: &str) -> Result<(Self, &str), String> {
        let rest = text.strip_prefix("RULE:").ok_or(SYNTAX)?;
        let (pattern, rest) = split_at_slash(rest).ok_or(SYNTAX)?;
        let (replacement, rest) = split_at_slash(rest).ok_or(SYNTAX)?;
        let (fold_case, rest): (fn(&str) -> String, _) = match rest.split_at_checked(1) {
            Some(("L", rest)) => (str::to_lowercase, rest),
            Some(("U", rest)) => (str::to_uppercase, rest),
            _ => (str::to_owned, rest),
        };
        let compile =
            |text: &str| Regex::new(text).map_err(|error| format!("unusable pattern: {error}"));
        let (pattern, whole) = (compile(pattern)?, compile(&format!(r"\A(?:{pattern})\z"))?);
        let rule = Self {
            replacement: parse_replacement(replacement, &pattern)?,
            whole,
            pattern,
            fold_case,
        };
        Ok((rule, rest))
    }

    /// Like Java's `replaceAll`, which Kafka runs once the whole subject matches. So a pattern without
    /// anchors may replace several parts, and an empty match after another counts too.
    fn apply(&self, subject: &str) -> String {
        let (mut name, mut copied, mut from) = (String::new(), 0, Some(0));
        while let Some(groups) = from.and_then(|from| self.pattern.captures_at(subject, from))
            && let Some(found) = groups.get(0)
        {
            name.push_str(subject.get(copied..found.start()).unwrap_or_default());
            self.expand(&groups, &mut name);
            copied = found.end();
            from = if found.is_empty() {
                (copied + 1..=subject.len()).find(|at| subject.is_char_boundary(*at))
            } else {
                Some(copied)
            };
        }
        name.push_str(subject.get(copied..).unwrap_or_default());
        (self.fold_case)(&name)
    }

    fn expand(&self, groups: &Captures<'_>, name: &mut String) {
        for piece in &self.replacement {
            match *piece {
                Piece::Literal(c) => name.push(c),
                Piece::Group(index) => name.extend(groups.get(index).map(|group| group.as_str())),
            }
        }
    }
}

/// Java's syntax: `$1`, `${name}`, and a backslash before a literal character.
fn parse_replacement(text: &str, pattern: &Regex) -> Result<Vec<Piece>, &'static str> {
    const NO_GROUP: &str =
        "a $ in the replacement names no group of the pattern; write \\$ for the character";
    let (mut pieces, mut chars) = (Vec::new(), text.chars().peekable());
    while let Some(c) = chars.next() {
        pieces.push(match c {
            '\\' => Piece::Literal(chars.next().ok_or(SYNTAX)?),
            '$' if chars.next_if_eq(&'{').is_some() => {
                let name: String = std::iter::from_fn(|| chars.next_if(|c| *c != '}')).collect();
                let index = pattern.capture_names().position(|n| n == Some(&name));
                Piece::Group(chars.next().and(index).ok_or(NO_GROUP)?)
            }
            '$' => {
                // Digits belong to the number for as long as there is such a group.
                let mut index = None;
                while let Some(digit) = chars.peek().and_then(|c| c.to_digit(10))
                    && let longer = index.unwrap_or(0) * 10 + digit as usize
                    && longer < pattern.captures_len()
                {
                    index = chars.next().map(|_| longer);
                }
                Piece::Group(index.ok_or(NO_GROUP)?)
            }
            c => Piece::Literal(c),
        });
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_map_as_in_kafka() {
        let several =
            " RULE:^CN=(.*?),OU=Apps.*$/$1/L ,\n RULE:^CN=(.*?),OU=(.*?),.*$/$1@$2/U,DEFAULT,";
        for (rules, subject, name) in [
            (several, "CN=Pay,OU=Apps,O=Acme", Some("pay")),
            (several, "CN=Ann,OU=Ops,O=Acme", Some("ANN@OPS")),
            (several, "O=Acme", Some("O=Acme")),
            ("RULE:CN=([^,]*)/$1/", "CN=a,O=b", None),
            ("RULE:^CN=(.*),O=b$/$1/", "CN=,O=b", None),
            (r"RULE:^CN=(\w+)\/(\w+)$/$2\/$1\$/", "CN=a/b", Some("b/a$")),
            ("RULE:^CN=(a)(x)?$/$1_$2$10/", "CN=a", Some("a_a0")),
            ("RULE:^CN=(?<n>.{1,3})$/${n}x/", "CN=é", Some("éx")),
            ("RULE:(.*)/$1!/", "CN=a", Some("CN=a!!")),
            ("RULE:^CN=(.*?)/$1/", "CN=a,O=b", Some("a,O=b")),
            ("RULE:.*?/-/", "é=", Some("-é-=-")),
        ] {
            let mapped = PrincipalRules::parse(rules).unwrap().user_name(subject);
            assert_eq!(mapped.as_deref(), name, "{rules}");
        }
    }

    proptest::proptest! {
        #[test]
        fn any_rule_gives_a_name_or_an_error(
            pattern in r"[aé().*?^$|\\/]{0,8}",
            replacement in r"[aé$01{}\\]{0,4}",
            subject in "[aé/]{0,4}",
        ) {
            if let Ok(rules) = PrincipalRules::parse(&format!("RULE:{pattern}/{replacement}/")) {
                proptest::prop_assert_ne!(rules.user_name(&subject), Some(String::new()));
            }
        }
    }

    #[test]
    fn a_mistake_in_the_rules_is_named() {
        for (rules, reason) in [
            ("", "expected DEFAULT or"),
            ("default", "expected DEFAULT or"),
            ("DEFAULT DEFAULT", "expected DEFAULT or"),
            ("DEFAULT,RULE:(.*)/$1", "at \"RULE:(.*)/$1\""),
            ("RULE:(.*)/$1/LU", "expected DEFAULT or"),
            ("RULE:(.*)/$2/", "names no group"),
            ("RULE:(?<n>.*)/${n/", "names no group"),
            ("RULE:a)(b/x/", "unusable pattern"),
            ("RULE:(?!CN=a).*/x/", "look-around"),
        ] {
            let error = PrincipalRules::parse(rules).unwrap_err();
            assert!(error.contains(reason), "{rules}: {error}");
        }
    }
}
