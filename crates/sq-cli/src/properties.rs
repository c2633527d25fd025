//! Reads the client properties files of Kafka's tools and of librdkafka.

use std::collections::BTreeMap;

use regex_lite::Regex;

/// Values keep their backslashes, as in librdkafka. Only Java's `sasl.jaas.config` is unescaped.
pub(super) struct Properties(BTreeMap<String, String>);

impl Properties {
    pub(super) fn parse(text: &str) -> Self {
        let mut values = BTreeMap::new();
        let mut lines = text.lines().map(str::trim);
        while let Some(line) = lines.find(|line| !line.starts_with(['#', '!'])) {
            let mut line = line.to_owned();
            while line.ends_with('\\') && !line.ends_with(r"\\") {
                line.pop();
                line.push_str(lines.next().unwrap_or_default());
            }
            if let Some((key, rest)) = line.find(['=', ':', ' ', '\t']).map(|at| line.split_at(at))
            {
                let rest = rest.trim_start();
                let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
                values.insert(key.to_owned(), value.trim().to_owned());
            }
        }
        values.retain(|_, value| !value.is_empty());
        Self(values)
    }

    /// The value of the first of `keys` that is set.
    pub(super) fn get(&self, keys: &[&str]) -> Option<&str> {
        keys.iter()
            .find_map(|key| self.0.get(*key))
            .map(String::as_str)
    }

    /// `username` or `password`, from librdkafka's key or from Java's JAAS entry.
    pub(super) fn sasl(&self, option: &str) -> Option<String> {
        if let Some(value) = self.get(&[&format!("sasl.{option}")]) {
            return Some(value.to_owned());
        }
        // The properties format and JAAS each have a level of escapes.
        let jaas = unescape(self.get(&["sasl.jaas.config"])?);
        let options =
            Regex::new(r#"(\w+)\s*=\s*(?:"((?:\\.|[^"\\])*)"|'((?:\\.|[^'\\])*)'|([^\s;]+))"#)
                .ok()?;
        let mut options = options.captures_iter(&jaas);
        let found =
            options.find(|found| found.get(1).is_some_and(|name| name.as_str() == option))?;
        Some(unescape(found.iter().flatten().last()?.as_str()))
    }
}

fn unescape(text: &str) -> String {
    let mut chars = text.chars();
    let next = || match chars.next()? {
        '\\' => match chars.next()? {
            'u' => {
                let hex: String = chars.by_ref().take(4).collect();
                char::from_u32(u32::from_str_radix(&hex, 16).ok()?)
            }
            't' => Some('\t'),
            escaped => Some(escaped),
        },
        plain => Some(plain),
    };
    std::iter::from_fn(next).collect()
}

/// Entry point of the `config` fuzz target.
#[cfg(fuzzing)]
pub fn fuzz_client_properties(text: &str) {
    for text in [text.to_owned(), format!("sasl.jaas.config={text}")] {
        let _ = Properties::parse(&text).sasl("password");
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::Properties;

    #[test]
    fn reads_java_and_librdkafka_files() {
        for text in [
            "# note\\\nsasl.username = al\r\n\r\nsasl.password=p=#é;\r\n",
            "sasl.jaas.config=a.Module required \\\r\n  username=\"al\" \\\n  password=\"p=#é;\";",
            r"sasl.jaas.config: a.Module required password\='p\=\#\u00e9;' username = al;",
        ] {
            let file = Properties::parse(text);
            assert_eq!(file.sasl("username").unwrap(), "al");
            assert_eq!(file.sasl("password").unwrap(), "p=#é;");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn any_password_round_trips_after_any_text(noise in "[ -~é\n\\\\]*", password in "\\PC*") {
            let escaped = password.replace('\\', r"\\\\").replace('"', r#"\\""#);
            let text = format!("{noise}\n\nsasl.jaas.config=M required password=\"{escaped}\";");
            prop_assert_eq!(Properties::parse(&text).sasl("password"), Some(password));
        }
    }
}
