//! `-X KEY=VALUE`: client properties on the command line.
//!
//! clap would quote a value that it refuses, so the arguments are checked when they are used.

use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use sq_client::Properties;
use sq_client::properties::{self, keys};
use sq_config::HostPort;

use crate::bootstrap::AddressList;
use crate::output::note;

const CLIENT_ID: &str = "client.id";

/// Ignoring these would change what a command reads or writes.
const FLAGS: [(&str, &str); 9] = [
    ("group.id", "--group to `sq consume`"),
    ("isolation.level", "--isolation to `sq consume`"),
    ("auto.offset.reset", "--from to `sq consume`"),
    ("key.deserializer", "--decode or --key-type to `sq consume`"),
    (
        "value.deserializer",
        "--decode or --value-type to `sq consume`",
    ),
    ("compression.type", "--compression to `sq produce`"),
    ("compression.codec", "--compression to `sq produce`"),
    ("request.timeout.ms", "--timeout-ms"),
    ("socket.timeout.ms", "--timeout-ms"),
];

/// What other clients are commonly tuned with. The commands work the same without.
const TUNING: &str = "acks request.required.acks enable.idempotence retries retry.backoff.ms linger.ms \
    queue.buffering.max.ms batch.size buffer.memory max.request.size message.max.bytes delivery.timeout.ms \
    message.timeout.ms max.in.flight.requests.per.connection fetch.min.bytes fetch.max.bytes fetch.max.wait.ms \
    fetch.wait.max.ms max.partition.fetch.bytes max.poll.records max.poll.interval.ms session.timeout.ms \
    heartbeat.interval.ms client.dns.lookup client.rack broker.address.family api.version.request debug";

#[derive(Clone, Default, Args)]
pub(crate) struct PropertyFlags {
    /// One client property, as in that file. It overrides the same setting from anywhere else. Repeatable.
    #[arg(
        short = 'X',
        long = "command-property",
        value_name = "KEY=VALUE",
        help_heading = "Security"
    )]
    properties: Vec<String>,
}

impl std::fmt::Debug for PropertyFlags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PropertyFlags").finish_non_exhaustive()
    }
}

impl PropertyFlags {
    fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.properties.iter().filter_map(|text| split(text))
    }

    /// Fails on a key that sq does not know, and warns of one that has no effect.
    pub(crate) fn check(&self) -> Result<()> {
        for text in &self.properties {
            let (key, _) = split(text).context("-X expects KEY=VALUE, such as client.id=audit")?;
            if let Some((_, flag)) = FLAGS.iter().find(|(name, _)| *name == key) {
                bail!("-X {key}: pass {flag} instead");
            } else if TUNING.split(' ').any(|name| name == key) {
                note(format_args!("warning: -X {key} has no effect on sq"));
            } else {
                ensure!(
                    key == CLIENT_ID || keys::is_read(key) || properties::is_registry_key(key),
                    "-X {key}: sq has no such property{}",
                    suggestion(key)
                );
            }
        }
        Ok(())
    }

    pub(crate) fn apply_to(&self, mut file: Properties) -> Properties {
        for (key, value) in self.pairs() {
            file.set(key, value);
        }
        file
    }

    pub(crate) fn alone(&self) -> Properties {
        self.apply_to(Properties::default())
    }

    pub(crate) fn has(&self, keys: &[&str]) -> bool {
        self.pairs().any(|(key, _)| keys.contains(&key))
    }

    pub(crate) fn addresses(&self) -> Result<Option<Vec<HostPort>>> {
        let lists = self
            .pairs()
            .filter(|(key, _)| properties::SERVERS.contains(key));
        let Some((key, list)) = lists.last() else {
            return Ok(None);
        };
        let AddressList(all) = list.parse().map_err(|error| anyhow!("-X {key}: {error}"))?;
        Ok(Some(all))
    }

    pub(crate) fn client_id(&self) -> Option<String> {
        self.alone().get(&[CLIENT_ID]).map(str::to_owned)
    }

    /// The arguments for a suggested command, with `...` for each value that may be a secret.
    pub(crate) fn without_secrets(&self) -> impl Iterator<Item = String> {
        const PUBLIC: &str = "servers list protocol mechanism mechanisms username id scope location type \
            algorithm method class ms";
        let used = self
            .pairs()
            .filter(|(key, _)| *key == CLIENT_ID || keys::is_read(key));
        used.map(|(key, value)| {
            let is_public = PUBLIC
                .split(' ')
                .any(|word| key.rsplit('.').next() == Some(word));
            let is_shown = is_public && !value.contains("-----BEGIN");
            format!("{key}={}", if is_shown { value } else { "..." })
        })
    }
}

/// A key with other characters may be a password that follows the wrong separator.
fn split(text: &str) -> Option<(&str, &str)> {
    let (key, value) = text.split_once('=')?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (!key.is_empty() && key.chars().all(is_allowed)).then_some((key, value))
}

fn suggestion(key: &str) -> String {
    let lower = key.to_ascii_lowercase();
    let nearest = keys::all()
        .chain([CLIENT_ID, "schema.registry.url", "basic.auth.user.info"])
        .map(|known| (strsim::osa_distance(&lower, known), known))
        .filter(|(distance, _)| *distance <= 3)
        .min();
    nearest.map_or_else(String::new, |(_, known)| format!("; did you mean {known}?"))
}
