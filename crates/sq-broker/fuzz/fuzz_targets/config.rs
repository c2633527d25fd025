//! Broker and client configuration files, and the sizes, durations and addresses in them.

#![no_main]

use sq_config::Settings;

libfuzzer_sys::fuzz_target!(|text: &str| {
    sq_cli::fuzz_client_properties(text);
    let _ = Settings::from_toml(text).map(|settings| settings.validate());
    if let Some((patterns, name)) = text.split_once('\n')
        && let Ok(settings) = Settings::from_toml(&format!("policy.nodelete_topics = '{patterns}'"))
    {
        let _ = settings.policy.check_trim(name);
    }
    if let Some((rules, subject)) = text.split_once('\n') {
        let mut loader = sq_config::Loader::default();
        let _ = loader.set("tls.listener.A.principal_mapping_rules", rules);
        let _ = loader
            .settings
            .listeners
            .principal_rules_of("A")
            .user_name(subject);
    }
    for key in ["scrub.bytes_per_second", "idle_mark_ms", "cluster.join"] {
        let _ = Settings::from_toml(&format!("{key} = '{text}'"));
    }
});
