//! Describes a finished restore, with the commands that start the new cluster.

use std::path::Path;

use sq_cli::output::{Cell, Format, note};
use sq_config::{BucketUrl, Loader, Secret, variable_name};

use super::buckets::absolute;
use crate::tiering::restore::Restored;

/// The keys that the commands give by their resolved values.
const RESOLVED: [&str; 4] = ["data_dir", "remote.url", "remote.endpoint", "remote.region"];

pub(super) struct NextSteps<'a> {
    loader: &'a Loader,
    restored: &'a Restored,
    /// The arguments of `sq serve` that every broker needs.
    shared: Vec<String>,
    /// The keys that `--set` gave, but that must not be printed.
    secrets: Vec<&'static str>,
}

impl<'a> NextSteps<'a> {
    pub(super) fn new(
        loader: &'a Loader,
        config: Option<&Path>,
        set: &[(String, String)],
        restored: &'a Restored,
    ) -> Self {
        let (mut settings, mut secrets) = (bucket_settings(loader), Vec::new());
        let redacted = format!("{:?}", Secret::new(""));
        for (key, shown, _) in loader
            .describe()
            .filter(|(key, ..)| !RESOLVED.contains(key))
        {
            let is_key = |name: &str| variable_name(name.trim()) == variable_name(key);
            let is_secret = shown.is_some_and(|shown| shown.to_string().contains(&redacted));
            match set.iter().rfind(|(name, _)| is_key(name)) {
                Some(_) if is_secret => secrets.push(key),
                Some((_, value)) => settings.push(format!("{key}={value}")),
                None => {}
            }
        }
        let config = config.map(|path| format!("--config {}", quote_path(path)));
        let settings = settings
            .iter()
            .map(|setting| format!("--set {}", quote(setting)));
        Self {
            loader,
            restored,
            shared: config.into_iter().chain(settings).collect(),
            secrets,
        }
    }

    /// Starts the restored broker, in a cluster if the source or the settings have one.
    pub(super) fn start_command(&self) -> String {
        self.serve(if !self.loader.settings.cluster.join.is_empty() {
            // The seeds may be members of the source, and a broker with data would not start then.
            " --set 'cluster.join=[]' --bootstrap-cluster"
        } else if self.is_cluster() {
            " --bootstrap-cluster"
        } else {
            ""
        })
    }

    fn serve(&self, more: &str) -> String {
        let data_dir = quote_path(&self.loader.settings.config.data_dir);
        format!(
            "sq serve --data-dir {data_dir} {}{more}",
            self.shared.join(" ")
        )
    }

    fn is_cluster(&self) -> bool {
        self.restored.was_cluster || self.loader.settings.cluster.requires_cluster()
    }

    pub(super) fn describe(&self) -> String {
        let restored = self.restored;
        let config = &self.loader.settings.config;
        let address = config
            .advertise
            .as_ref()
            .unwrap_or(&config.listen)
            .to_string();
        let mut lines = vec![summary(restored), self.retention()];
        lines.extend(restored.dynamic_retention.iter().map(|(key, value)| {
            format!("The source set {key}={value} with `sq config set`. It still applies, and beats the configuration file.")
        }));
        lines.push(String::new());
        if let Some(dir) = &self.loader.settings.journal.dir {
            let dir = quote_path(dir);
            lines.push(format!("If journal.dir {dir} is not empty, move its contents away, and keep them with the old data directory."));
        }
        let variables = match self.loader.settings.remote.url {
            Some(BucketUrl::S3 { .. }) => ", with the same AWS_* variables",
            _ => "",
        };
        lines.push(format!("Start the broker{variables}:"));
        lines.push(format!("  {}", self.start_command()));
        lines.extend(
            self.secrets
                .iter()
                .map(|key| format!("Set {key} again too.")),
        );
        if self.is_cluster() {
            lines.push("Before clients return, join each other broker, with its own addresses and an empty data directory:".into());
            let join = format!(" --join {}", quote(&address));
            lines.push(format!("  {}", self.serve(&join)));
        } else {
            lines.push("To make it the first broker of a cluster, add --bootstrap-cluster.".into());
        }
        lines.push("Then make the first backup of the new cluster:".into());
        lines.push(format!("  sq backup --bootstrap {}\n", quote(&address)));
        lines.join("\n")
    }

    fn retention(&self) -> String {
        let defaults = self.restored.defaults.iter();
        if self.restored.has_source_defaults {
            let all: Vec<_> = defaults
                .map(|(key, value)| format!("{key}={}", sq_config::spell_recorded(key, value)))
                .collect();
            return format!(
                "Unless the brokers set other values, they keep data at least as long as the source's settings did: {}.",
                all.join(", ")
            );
        }
        let keys: Vec<_> = defaults.map(|(key, _)| key.as_str()).collect();
        format!(
            "This backup does not record the source's retention defaults, so topics without retention settings of \
             their own keep every record. To let records expire again, give the brokers the source's values of {}. \
             Give them its group.offsets_retention_ms too, if it set one.",
            keys.join(" and ")
        )
    }

    pub(super) fn warn_of_unknown_defaults(&self) {
        if !self.restored.has_source_defaults {
            note(self.retention());
        }
    }
}

fn summary(restored: &Restored) -> String {
    format!(
        "Restored manifest {} of cluster {}, written at {}, as cluster {}.\n\
         Topics: {}. Records: {} in {} objects. Group offsets: {}, of which {} were lowered to the end of their partition.",
        restored.manifest,
        restored.source_cluster_id.escape_debug(),
        Cell::time_ms(restored.manifest_time_ms).text(Format::Terminal),
        restored.cluster_id,
        restored.topics,
        Cell::bytes(restored.bytes).text(Format::Terminal),
        restored.objects,
        restored.group_offsets,
        restored.lowered_group_offsets,
    )
}

/// The settings that name the new cluster's bucket, wherever they came from.
fn bucket_settings(loader: &Loader) -> Vec<String> {
    let remote = &loader.settings.remote;
    let url = remote
        .url
        .iter()
        .map(|url| format!("remote.url={}", absolute(url)));
    let mut settings: Vec<_> = url.collect();
    if let Some(BucketUrl::S3 { .. }) = remote.url {
        let variable = |name| std::env::var(name).ok();
        let inherited = variable("AWS_ENDPOINT_URL_S3").or(variable("AWS_ENDPOINT_URL"));
        let endpoint = remote.endpoint.clone().or(inherited);
        settings.extend(endpoint.map(|endpoint| format!("remote.endpoint={endpoint}")));
        settings.extend(
            remote
                .region
                .iter()
                .map(|region| format!("remote.region={region}")),
        );
    } else if loader.describe().any(|(key, _, source)| {
        key == "remote.endpoint" && matches!(source, "file" | "environment")
    }) {
        // It was the source's, and a broker refuses it beside a directory.
        settings.push("remote.endpoint=".to_owned());
    }
    settings
}

fn quote_path(path: &Path) -> String {
    let absolute = std::path::absolute(path);
    quote(&absolute.as_deref().unwrap_or(path).to_string_lossy())
}

/// Quotes a word for a POSIX shell, if it needs that.
fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "_-+=/.,:@".contains(c);
    if word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[test]
fn the_command_has_the_real_settings_quoted_and_no_secret() {
    let set = [
        ("remote.url", "s3://b/it's"),
        ("topic.retention.ms", "30 days"),
        ("security.bootstrap_password", "hidden"),
        ("security.oauth.jwks_url", "https://al:hidden@h/keys"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let mut loader = Loader::default();
    loader
        .file("data_dir = '/var/my data'\nremote.endpoint = 'http://[::1]:9000'")
        .unwrap();
    for (key, value) in &set {
        loader.set(key, value).unwrap();
    }
    let restored = Restored {
        was_cluster: true,
        ..Restored::default()
    };
    let next = NextSteps::new(&loader, Some("/etc/$sq.toml".as_ref()), &set, &restored);
    assert_eq!(
        next.start_command(),
        "sq serve --data-dir '/var/my data' --config '/etc/$sq.toml' --set 'remote.url=s3://b/it'\\''s' \
         --set 'remote.endpoint=http://[::1]:9000' --set 'topic.retention.ms=30 days' --bootstrap-cluster"
    );
    let text = next.describe();
    assert!(
        !text.contains("hidden") && text.contains("Set security.bootstrap_password again"),
        "{text}"
    );
    loader.set("cluster.join", "old:9093").unwrap();
    let command = NextSteps::new(&loader, None, &[], &restored).start_command();
    assert!(command.ends_with(" --set 'cluster.join=[]' --bootstrap-cluster"));
}
