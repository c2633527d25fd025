//! Keeps the values of config providers out of messages. A mirror's messages reach callers who may not read the broker's
//! files and variables.

use std::cmp::Reverse;
use std::fmt;

use anyhow::{Result, anyhow};

use super::{CLIENT_ID, Keys, Properties, SERVERS, TOKEN_ENDPOINT};

const HIDDEN: &str = "[hidden]";

/// The provided texts that a message may quote, longest first. No message quotes a password.
#[derive(Clone, Default)]
pub struct Provided(Vec<String>);

impl fmt::Debug for Provided {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl Provided {
    /// Replaces whole words only, so that a short name leaves the rest readable.
    pub fn hide(&self, message: &str) -> String {
        let (mut out, mut rest, mut is_in_word) = (String::new(), message, false);
        while let Some(next) = rest.chars().next() {
            let after = self.0.iter().find_map(|text| {
                let (head, after) = rest.split_at_checked(text.len())?;
                let is_whole = !is_in_word && !after.starts_with(char::is_alphanumeric);
                (is_whole && head.eq_ignore_ascii_case(text)).then_some(after)
            });
            let (shown, after) =
                after.map_or(rest.split_at(next.len_utf8()), |after| (HIDDEN, after));
            out.push_str(shown);
            (rest, is_in_word) = (after, shown.ends_with(char::is_alphanumeric));
        }
        out
    }
}

impl Properties {
    pub(crate) fn provided(&self) -> Provided {
        let mut written = Self {
            values: self.values.clone(),
            ..Self::default()
        };
        written.values.extend(self.written.clone());
        let (public, mut texts) = (written.quotable(), self.quotable());
        texts.retain(|text| !text.is_empty() && !public.contains(text));
        texts.sort_by_key(|text| Reverse(text.len()));
        Provided(texts)
    }

    /// Addresses, user names and paths, in the forms in which messages have them.
    fn quotable(&self) -> Vec<String> {
        let (mut all, jaas) = (Vec::new(), self.jaas());
        for list in [
            self.get(SERVERS).map(str::to_owned),
            self.setting(TOKEN_ENDPOINT),
        ]
        .into_iter()
        .flatten()
        {
            all.extend(
                list.split(|c: char| ",:/@[]".contains(c) || c.is_whitespace())
                    .map(str::to_owned),
            );
        }
        for name in [self.sasl("username"), self.setting(CLIENT_ID)]
            .into_iter()
            .flatten()
        {
            all.extend([format!("{name:?}"), name]);
        }
        for (_, path) in self
            .values
            .iter()
            .chain(&jaas.values)
            .filter(|(key, _)| super::is_location(key))
        {
            // The first part changes if it stands for the home directory.
            let rest = path.split_once('/').map(|(_, rest)| rest.to_owned());
            all.extend(rest.into_iter().chain([path.clone()]));
        }
        all
    }

    /// Hides the provided values, and names the settings that have them.
    pub(crate) fn hide_in(&self, error: &anyhow::Error) -> anyhow::Error {
        let original = format!("{error:#}");
        let message = self.provided().hide(&original);
        if message == original {
            return anyhow!(message);
        }
        let keys: Vec<_> = self
            .written
            .keys()
            .map(|key| key.escape_debug().to_string())
            .collect();
        anyhow!("{message}; check the references in {}", keys.join(", "))
    }

    /// Replaces an error that may quote a provided value of `keys`.
    pub(crate) fn unquoted<T>(&self, keys: Keys, parsed: Result<T>) -> Result<T> {
        match self
            .find(keys)
            .and_then(|(key, _)| self.written.get_key_value(key))
        {
            Some((key, written)) if parsed.is_err() => Err(anyhow!(
                "{key}: {} gives an invalid value; correct it there",
                written.escape_debug()
            )),
            _ => parsed,
        }
    }
}
