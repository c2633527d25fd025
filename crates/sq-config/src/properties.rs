//! Recognizes a Kafka `server.properties` and names the matching sq keys.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use sq_util::quote::quote;

use super::kafka_settings::{self, Equivalent};
use super::{ConfigError, advice, keys};

/// Prefixes of other names that identify a Kafka file.
const MARKERS: [&str; 7] = [
    "broker.id",
    "node.id",
    "process.roles",
    "controller.",
    "zookeeper.",
    "num.",
    "default.replication.",
];

/// The error for `text`, if it is a Kafka file.
pub(super) fn recognize(text: &str) -> Option<ConfigError> {
    let lines = text.lines().map(str::trim);
    if lines.clone().any(|line| line.starts_with('[')) {
        return None;
    }
    let pairs: Vec<_> = lines
        .filter(|line| !line.starts_with(['#', '!']))
        .filter_map(|line| line.split_once(['=', ':']))
        .map(|(name, value)| (name.trim(), value.trim()))
        .collect();
    let is_kafka = |(name, value): &(&str, &str)| {
        !value.starts_with(['"', '\'', '[', '{'])
            && (kafka_settings::rank(name).is_some()
                || MARKERS.iter().any(|marker| name.starts_with(marker)))
    };
    pairs.iter().any(is_kafka).then(|| ConfigError::Syntax {
        reason: translate(&pairs),
    })
}

fn equivalent(name: &str) -> Option<Equivalent> {
    let same = keys::find(name).filter(|_| name.starts_with("group."));
    let same = same.map(|key| Equivalent::Key(key.name));
    same.or_else(|| kafka_settings::find(name))
}

/// Only the values of keys are repeated, because another may be a password.
fn translate(pairs: &[(&str, &str)]) -> String {
    // Kafka takes the last of repeated names, and prefers milliseconds to hours.
    let mut winners = BTreeMap::new();
    for (line, (name, _)) in pairs.iter().enumerate() {
        if let Some(key) = equivalent(name).and_then(Equivalent::key) {
            let rank = (kafka_settings::rank(name), Reverse(line), *name);
            let best = winners.entry(key).or_insert(rank);
            *best = rank.min(*best);
        }
    }
    let (mut lines, mut notes, mut others) = (String::new(), String::new(), Vec::new());
    for (line, &(name, value)) in pairs.iter().enumerate() {
        let shown = quote(name).escape_debug().to_string();
        let Some(equivalent) = equivalent(name) else {
            others.push(shown);
            continue;
        };
        let _ = match equivalent.key().and_then(|key| winners.get_key_value(key)) {
            Some((key, (_, Reverse(best), _))) if *best == line => {
                let (value, note) = convert(equivalent, value);
                write!(lines, "\n  {key} = {value:?}  # {shown}{note}")
            }
            Some((_, (.., winner))) => write!(notes, "\n  # {shown}: overridden by {winner}"),
            None => {
                let advice = advice::explain(equivalent, str::to_owned);
                write!(notes, "\n  # {shown}: {}", advice.text)
            }
        };
    }
    if !others.is_empty() {
        let _ = write!(notes, "\nNot translated: {}", others.join(", "));
    }
    format!(
        "this looks like a Kafka server.properties file. sq reads TOML and has its own keys:\
         {lines}{notes}\n`sq config show` lists every key."
    )
}

/// The value for sq, and a remark on it.
fn convert(equivalent: Equivalent, value: &str) -> (String, &'static str) {
    match (equivalent, value.split_once(',')) {
        (Equivalent::Key("data_dir"), Some((first, _))) => (first.to_owned(), ", first entry"),
        (Equivalent::Scaled(_, unit), _) if value != "-1" => (format!("{value} {unit}"), ""),
        _ => {
            // sq has no controller listener; it would become another client listener.
            let entries = value
                .split(',')
                .filter(|entry| !entry.trim().starts_with("CONTROLLER:"));
            (entries.collect::<Vec<_>>().join(","), "")
        }
    }
}

#[test]
fn the_translation_follows_kafkas_precedence_and_keeps_syncs() {
    let file = "log.retention.hours=168\nlog.retention.minutes=1\nlog.retention.minutes=2\n\
        log.roll.hours=3\nlog.flush.interval.ms=1000\nlog.cleanup.policy=compact\nmin.insync.replicas=2";
    let message = recognize(file).unwrap().to_string();
    let toml: Vec<_> = message.lines().filter(|l| l.starts_with("  ")).collect();
    let expected = "topic.retention.ms = 120000\ntopic.segment.ms = '3h'\ncluster.min_insync_replicas = 2\n\
        topic.cleanup.policy = 'compact'";
    let parse = |text: &str| super::Settings::from_toml(text).unwrap();
    assert_eq!(parse(&toml.join("\n")), parse(expected));
    assert!(message.contains("syncs every write"), "{message}");
}
