//! Kafka's config providers: `${file:PATH:KEY}`, `${directory:PATH:NAME}` and `${env:NAME}`.

use std::path::{Component, Path};

use anyhow::{Context, Result, anyhow, bail, ensure};
use regex_lite::Regex;
use sq_sim::FileSystem;
use sq_util::text::{self, Comments};
use sq_util::{atomic_file, user_path};

use super::{MAX_FILE_BYTES, Properties, SERVERS};

/// Other settings may refer to what only the application has.
const USED_PREFIXES: [&str; 4] = ["ssl.", "sasl.", "security.", "https."];
const MAX_REFERENCES: usize = 100;

/// Looks up an environment variable.
pub type Variables = fn(&str) -> Option<String>;

struct Reference<'a> {
    before: &'a str,
    provider: &'a str,
    argument: &'a str,
    after: &'a str,
}

impl Properties {
    pub fn has_references(&self) -> bool {
        self.referring().next().is_some()
    }

    /// Replaces the references. As in Java, a provided value is not searched for more.
    pub async fn resolve(&mut self, fs: &dyn FileSystem, variables: Variables) -> Result<()> {
        let referring: Vec<_> = self
            .referring()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        let mut count = 0;
        for (key, written) in referring {
            match self
                .resolved(&key, &written, &mut count, fs, variables)
                .await
            {
                Ok(value) => _ = self.values.insert(key.clone(), value),
                Err(error) if super::is_registry_key(&key) => {
                    self.registry_error = Some(format!("{error:#}"));
                }
                Err(error) => return Err(error),
            }
            self.written.insert(key, written);
        }
        Ok(())
    }

    async fn resolved(
        &self,
        key: &str,
        written: &str,
        count: &mut usize,
        fs: &dyn FileSystem,
        variables: Variables,
    ) -> Result<String> {
        let (mut value, mut rest) = (String::new(), written);
        while let Some(Reference {
            before,
            provider,
            argument,
            after,
        }) = self.first_reference(rest)
        {
            *count += 1;
            ensure!(
                *count <= MAX_REFERENCES,
                "the limit is {MAX_REFERENCES} references"
            );
            let provided = self.provide(provider, argument, fs, variables).await;
            let place = || {
                format!("{key}: ${{{provider}:{argument}}}")
                    .escape_debug()
                    .to_string()
            };
            value.extend([before, &provided.with_context(place)?]);
            ensure!(
                value.len() <= MAX_FILE_BYTES,
                "{}: the value is over {MAX_FILE_BYTES} bytes",
                place()
            );
            rest = after;
        }
        Ok((value + rest).trim().to_owned())
    }

    fn referring(&self) -> impl Iterator<Item = (&String, &String)> {
        self.values.iter().filter(|(key, value)| {
            let is_used = SERVERS.contains(&key.as_str())
                || super::is_registry_key(key)
                || USED_PREFIXES.iter().any(|p| key.starts_with(p));
            is_used && self.first_reference(value).is_some()
        })
    }

    /// Text that names no provider stays as it is, because a password may look like that.
    fn first_reference<'a>(&self, value: &'a str) -> Option<Reference<'a>> {
        let mut end = 0;
        value.split_inclusive('}').find_map(|part| {
            end += part.len();
            let (_, inner) = part.strip_suffix('}')?.rsplit_once("${")?;
            let (provider, argument) = inner.split_once(':')?;
            self.class_of(provider)?;
            let (before, after) = (
                value.get(..end - inner.len() - "${}".len())?,
                value.get(end..)?,
            );
            Some(Reference {
                before,
                provider,
                argument,
                after,
            })
        })
    }

    /// Without the package, so that Strimzi's classes count too.
    fn class_of(&self, provider: &str) -> Option<&str> {
        match (
            self.get(&[&format!("config.providers.{provider}.class")]),
            provider,
        ) {
            (Some(class), _) => class.rsplit('.').next(),
            (None, "file") => Some("FileConfigProvider"),
            (None, "directory") => Some("DirectoryConfigProvider"),
            (None, "env") => Some("EnvVarConfigProvider"),
            (None, _) => None,
        }
    }

    async fn provide(
        &self,
        provider: &str,
        argument: &str,
        fs: &dyn FileSystem,
        variables: Variables,
    ) -> Result<String> {
        let parameter =
            |name: &str| self.get(&[&format!("config.providers.{provider}.param.{name}")]);
        let (path, key) = argument.split_once(':').unwrap_or(("", argument));
        match self.class_of(provider) {
            Some("EnvVarConfigProvider") => {
                let pattern = format!("^(?:{})$", parameter("allowlist.pattern").unwrap_or(".*"));
                let is_allowed = Regex::new(&pattern).is_ok_and(|pattern| pattern.is_match(key));
                ensure!(
                    is_allowed,
                    "add the variable to the provider's allowlist.pattern"
                );
                variables(key)
                    .context("the variable is not set; set it for the process that reads this file")
            }
            Some("FileConfigProvider") => {
                ensure!(
                    !path.is_empty(),
                    "expected ${{file:PATH:KEY}}; for a whole file, write ${{directory:PATH:NAME}}"
                );
                let bytes = self
                    .read(Path::new(path), parameter("allowed.paths"), fs)
                    .await?;
                let text = text::decode(&bytes, Comments::Properties)?;
                let mut file = Self::parse_with(&text, &[])?;
                file.values
                    .remove(key)
                    .context("the file lacks that key; add a line KEY=VALUE to it")
            }
            Some("DirectoryConfigProvider") => {
                let bytes = self
                    .read(&Path::new(path).join(key), parameter("allowed.paths"), fs)
                    .await?;
                Ok(text::decode(&bytes, Comments::None)?
                    .trim_end_matches(['\r', '\n'])
                    .to_owned())
            }
            _ => bail!(
                "sq has only the file, directory and env providers; use one of them, or write the value itself"
            ),
        }
    }

    async fn read(
        &self,
        path: &Path,
        allowed: Option<&str>,
        fs: &dyn FileSystem,
    ) -> Result<bytes::Bytes> {
        let is_within = |list: &str| {
            list.split(',')
                .map(str::trim)
                .any(|root| !root.is_empty() && path.starts_with(root))
                && path.components().all(|part| part != Component::ParentDir)
        };
        ensure!(
            allowed.is_none_or(is_within),
            "add the path to the provider's allowed.paths"
        );
        read_file(fs, &user_path::expand(self.locate(path))?).await
    }
}

/// Reads a properties file, or one that it refers to. The error has neither the path nor the size.
pub async fn read_file(fs: &dyn FileSystem, path: &Path) -> Result<bytes::Bytes> {
    let content = atomic_file::read_whole(fs, path, MAX_FILE_BYTES).await;
    content
        .map_err(|error| anyhow!("{}", error.kind()))?
        .context("no such file")
}
