//! Describes a finished restore, with the commands that start the new cluster.

use std::path::Path;

use sq_cli::output::{Cell, Format, note};
use sq_config::{
    ClientAuth, Cloud, ConfigError, ListenerConfig, Loader, Secret, Settings, variable_name,
};
use sq_meta::Protection;
use sq_util::quote::shell_word as quote;
use sq_util::words::command_name;

use super::buckets::absolute;
use crate::cli::owner::Target;
use crate::tiering::restore::Restored;

/// The keys that the commands give by their resolved values.
const RESOLVED: [&str; 4] = ["data_dir", "remote.url", "remote.endpoint", "remote.region"];

/// Parts of the names of the keys that keep clients out.
const SECURITY: [&str; 4] = ["security.", "tls", "listener", "secret_file"];

/// Adds to the arguments in `set` the security that variables give, and what else the source's protection needs.
pub(super) fn keep_security(
    loader: &mut Loader,
    set: &mut Vec<(String, String)>,
    past: Protection,
) -> Result<(), ConfigError> {
    for (key, value, source) in loader.describe() {
        if let Some(value) = value.filter(|_| source == "environment")
            && SECURITY.iter().any(|part| key.contains(part))
        {
            set.push((
                key.to_owned(),
                value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned),
            ));
        }
    }
    let (settings, own) = (&loader.settings, loader.settings.protection());
    if own.protection >= past || own.force {
        return Ok(());
    }
    note(format_args!(
        "the source had {past}, and these settings do not; the command keeps clients out with the restored users and ACLs. \
         For the source's listeners and super users, start with its configuration file instead"
    ));
    let (config, mut added) = (&settings, Vec::new());
    if settings.listeners.is_empty()
        && config.listen == Settings::default().listen
        && config.advertise.is_none()
    {
        added.push(("listeners", format!("SASL_PLAINTEXT://{}", config.listen)));
    }
    if past == Protection::Authorization || added.is_empty() {
        added.push(("security.authorization", "true".to_owned()));
    }
    for (key, value) in added {
        loader.set(key, &value)?;
        set.push((key.to_owned(), value));
    }
    Ok(())
}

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
            .filter_map(|setting| setting.split_once('='));
        let settings = settings.map(|(key, value)| format!("--set {key}={}", quote(value)));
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
        let data_dir = quote_path(&self.loader.settings.data_dir);
        format!(
            "{} serve --data-dir {data_dir} {}{more}",
            command_name(),
            self.shared.join(" ")
        )
    }

    fn is_cluster(&self) -> bool {
        let settings = &self.loader.settings;
        self.restored.was_cluster && settings.validate_member().is_ok()
            || settings.cluster.requires_cluster()
    }

    pub(super) fn describe(&self) -> String {
        let restored = self.restored;
        let (address, login) = self.client_access();
        let mut lines = vec![summary(restored), self.retention()];
        lines.extend(restored.dynamic_retention.iter().map(|(key, value)| {
            format!("The source set {key}={value} with `sq config set`. It still applies, and beats the configuration file.")
        }));
        lines.push(String::new());
        if let Some(dir) = &self.loader.settings.journal.dir {
            let dir = quote_path(dir);
            lines.push(format!("If journal.dir {dir} is not empty, move its contents away, and keep them with the old data directory."));
        }
        let variables = match self.loader.settings.remote.cloud() {
            Some(cloud) => format!(", with the same {}* variables", cloud.variables()),
            None => String::new(),
        };
        // Root would leave files that the owner cannot write.
        let owner = Target::survey(&self.loader.settings.data_dir).other_user();
        let user = owner
            .map(|user| format!(" as user {user}, who owns the directory, or through its service"));
        lines.push(format!(
            "Start the broker{}{variables}:",
            user.unwrap_or_default()
        ));
        lines.push(format!("  {}", self.start_command()));
        lines.extend(
            self.secrets
                .iter()
                .map(|key| format!("Set {key} again too.")),
        );
        if self.is_cluster() {
            lines.push("Before clients return, join each other broker, with its own addresses and an empty data directory:".into());
            // A joining broker cannot log in to a client listener.
            let is_open = login.is_empty() && !self.loader.settings.security.authorization;
            let seed = if is_open {
                Some(address.clone())
            } else {
                self.peer_address()
            };
            let join = format!(" --join {}", quote(seed.as_deref().unwrap_or("PEER")));
            lines.push(format!("  {}", self.serve(&join)));
            if seed.is_none() {
                lines.push(
                    "PEER is the first broker's peer address, which it prints when it starts."
                        .into(),
                );
            }
        } else {
            let lacks_secret = self.loader.settings.validate_member().is_err();
            let secret = if lacks_secret {
                " and --secret-file FILE"
            } else {
                ""
            };
            lines.push(format!(
                "To make it the first broker of a cluster, add --bootstrap-cluster{secret}."
            ));
        }
        lines.push("Then make the first backup of the new cluster:".into());
        lines.push(format!(
            "  {} backup --bootstrap {}{login}",
            command_name(),
            quote(&address)
        ));
        if !login.is_empty() {
            lines.push(
                "Change its flags if your clients trust another CA or log in differently.".into(),
            );
        }
        lines.join("\n") + "\n"
    }

    /// The address of a client listener, and the flags with which an administrator connects to it.
    fn client_access(&self) -> (String, String) {
        let settings = &self.loader.settings;
        let (config, security) = (&settings, &settings.security);
        // With ACLs, an anonymous client may lack the permission.
        let rank = |l: &ListenerConfig| {
            let has_login = l.protocol.uses_sasl();
            (
                has_login != security.authorization,
                l.client_auth == ClientAuth::Required,
                l.protocol.uses_tls(),
            )
        };
        let Some(listener) = settings.listeners.iter().min_by_key(rank) else {
            let address = config.advertise.as_ref().unwrap_or(&config.listen);
            return (address.to_string(), String::new());
        };
        let mut flags = Vec::new();
        if listener.protocol.uses_tls() {
            let own = settings.listeners.tls_of(&listener.name);
            let ca = [&own, &settings.cluster.tls].map(|tls| tls.ca_file.as_deref());
            let ca = ca.into_iter().flatten().next();
            flags.push(ca.map_or(" --tls".to_owned(), |ca| {
                format!(" --tls-ca {}", quote_path(ca))
            }));
        }
        if listener.client_auth == ClientAuth::Required {
            flags.push(" --tls-cert FILE --tls-key FILE".to_owned());
        }
        if listener.protocol.uses_sasl() {
            let file = security.bootstrap_password_file.as_deref();
            let is_known = file.is_some() || security.bootstrap_password.is_some();
            let user = if is_known {
                &security.bootstrap_user
            } else {
                "USER"
            };
            flags.push(format!(" --sasl-username {}", quote(user)));
            flags.extend(file.map(|file| format!(" --sasl-password-file {}", quote_path(file))));
        }
        (listener.advertised.to_string(), flags.concat())
    }

    fn peer_address(&self) -> Option<String> {
        let cluster = &self.loader.settings.cluster;
        let address = cluster
            .peer_advertise
            .as_ref()
            .or(cluster.peer_listen.as_ref())?;
        (address.port != 0 && !address.host.is_empty() && !address.is_unspecified())
            .then(|| address.to_string())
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
    if let Some(cloud) = remote.cloud() {
        let variable = |name| std::env::var(name).ok();
        let inherited = variable("AWS_ENDPOINT_URL_S3").or(variable("AWS_ENDPOINT_URL"));
        let inherited = inherited.filter(|_| cloud == Cloud::S3);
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
        "sq serve --data-dir '/var/my data' --config '/etc/$sq.toml' --set remote.url=\"s3://b/it's\" \
         --set remote.endpoint='http://[::1]:9000' --set topic.retention.ms='30 days' --bootstrap-cluster"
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

#[test]
fn a_secured_cluster_is_joined_at_its_peer_address_and_backed_up_with_a_login() {
    let describe = |more: &str| {
        let (mut loader, restored) = (Loader::default(), Restored::default());
        let config = format!(
            "listeners = ['PLAINTEXT://a:1', 'SASL_SSL://a:2']\ncluster.secret_file = '/s'\n\
             security.authorization = true\n{more}"
        );
        loader.file(&config).unwrap();
        NextSteps::new(&loader, None, &[], &restored).describe()
    };
    let text = describe("");
    assert!(
        text.contains("--join PEER\n") && text.contains("a:2 --tls --sasl-username USER\n"),
        "{text}"
    );
    let text = describe(
        "cluster.peer_listen = 'a:3'\ntls.ca_file = '/ca'\nsecurity.bootstrap_password_file = '/p'",
    );
    let backup =
        "sq backup --bootstrap a:2 --tls-ca /ca --sasl-username admin --sasl-password-file /p\n";
    assert!(
        text.contains("--join a:3\n") && text.contains(backup),
        "{text}"
    );
}
