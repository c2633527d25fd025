use super::recognize;
use crate::Settings;

/// `;` stands for a line end.
fn translated(file: &str) -> Result<Settings, String> {
    let message = recognize(&file.replace(';', "\n")).unwrap().to_string();
    let toml: Vec<_> = message.lines().filter(|l| l.starts_with("  ")).collect();
    if toml.is_empty() {
        return Err(message);
    }
    assert!(!message.contains("s3cret"), "{message}");
    let settings = Settings::from_toml(&toml.join("\n")).unwrap();
    settings.validate().expect(&message);
    Ok(settings)
}

#[track_caller]
fn check(file: &str, toml: &str) {
    let expected = Settings::from_toml(&toml.replace(';', "\n")).unwrap();
    assert_eq!(translated(file).unwrap(), expected, "{file}");
}

#[test]
fn the_translation_follows_kafkas_precedence_and_keeps_syncs() {
    let file = "log.retention.hours=168\nlog.retention.minutes=1\nlog.retention.minutes=2\n\
        log.roll.hours=3\nlog.flush.interval.ms=1000\nlog.cleanup.policy=compact\nmin.insync.replicas=2";
    check(
        file,
        "topic.retention.ms = 120000;topic.segment.ms = '3h';cluster.min_insync_replicas = 2;topic.cleanup.policy = 'compact'",
    );
    let message = recognize(file).unwrap().to_string();
    assert!(message.contains("syncs every write"), "{message}");
}

#[test]
fn the_spelling_does_not_matter() {
    for file in [
        "listeners=PLAINTEXT://a:1,SASL_PLAINTEXT://a:2;log.retention.hours=720",
        "listeners : PLAINTEXT\\://a\\:1,\\;  SASL_PLAINTEXT\\://a\\:2;log.retention.hours 720",
    ] {
        check(
            file,
            "listeners = 'PLAINTEXT://a:1,SASL_PLAINTEXT://a:2';topic.retention.ms = '30d'",
        );
    }
}

#[test]
fn restrictions_are_translated() {
    for (file, toml) in [
        (
            "delete.topic.enable=false",
            "policy.delete_topic_enable = false",
        ),
        (
            "listeners=SASL_PLAINTEXT://a:1,RAFT://a:2,PLAINTEXT://a:3;controller.listener.names=raft;\
             inter.broker.listener.name=PLAINTEXT;sasl.enabled.mechanisms=GSSAPI,PLAIN;\
             listener.name.sasl_plaintext.plain.connections.max.reauth.ms=5000",
            "listeners = 'SASL_PLAINTEXT://a:1';security.sasl_mechanisms = 'PLAIN';security.session_lifetime_ms = 5000",
        ),
        (
            "authorizer.class.name=any.Class;super.users=User:a",
            "security.authorization = true;security.super_users = 'a'",
        ),
        (
            "authorizer.class.name=;super.users=User:a;num.partitions=1",
            "",
        ),
        (
            "listeners=SSL://a:1,SASL_SSL://a:2,OUT://a:3;listener.security.protocol.map=out:SASL_SSL,X:SSL;\
             ssl.client.auth=required;listener.name.out.ssl.client.auth=requested;ssl.keystore.location=k;\
             ssl.keystore.password=s3cret;ssl.truststore.certificates=s3cret;\
             sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-512;listener.name.out.sasl.enabled.mechanisms=SCRAM-SHA-512",
            "listeners = 'SSL://a:1,SASL_SSL://a:2,OUT://a:3';listener_protocols = 'OUT:SASL_SSL';\
             tls.client_auth = 'SSL:required,OUT:requested';tls.cert_file = 'k';tls.cert_password_file = 'k.password';\
             tls.ca_file = 'ca.pem';security.sasl_mechanisms = 'SCRAM-SHA-512'",
        ),
        (
            "listeners=SASL_PLAINTEXT://a:1;sasl.enabled.mechanisms=OAUTHBEARER;sasl.oauthbearer.expected.issuer=i;\
             listener.name.sasl_plaintext.oauthbearer.sasl.oauthbearer.expected.audience=a;\
             listener.name.sasl_plaintext.sasl.oauthbearer.jwks.endpoint.url=https://k",
            "listeners = 'SASL_PLAINTEXT://a:1';security.sasl_mechanisms = 'OAUTHBEARER';\
             security.oauth = { issuer = 'i', audience = 'a', jwks_url = 'https://k' }",
        ),
    ] {
        check(file, toml);
    }
}

#[test]
fn identities_are_translated() {
    let file = "listeners=A://a:1,B://a:2;listener.security.protocol.map=A:SSL,B:SSL;ssl.client.auth=required;\
        ssl.keystore.location=k;ssl.truststore.location=t";
    let toml = "listeners = 'A://a:1,B://a:2';listener_protocols = 'A:SSL,B:SSL';\
        tls.client_auth = 'A:required,B:required'";
    for (more, expected) in [
        (
            r"ssl.principal.mapping.rules=RULE:^CN=(?<n>\\w+),O=x$/${n}/L,DEFAULT",
            r"tls.cert_file = 'k';tls.ca_file = 't';tls.principal_mapping_rules = 'RULE:^CN=(?<n>\w+),O=x$/${n}/L,DEFAULT'",
        ),
        (
            "listener.name.b.ssl.principal.mapping.rules=RULE:^CN=(.*)$/$1/;listener.name.b.ssl.truststore.location=u",
            "tls.cert_file = 'k';tls.listener.A.ca_file = 't';\
             tls.listener.B = { ca_file = 'u', principal_mapping_rules = 'RULE:^CN=(.*)$/$1/' }",
        ),
        (
            "listener.name.b.ssl.keystore.location=l;listener.name.b.ssl.keystore.password=s3cret",
            "tls.ca_file = 't';tls.listener.A.cert_file = 'k';\
             tls.listener.B = { cert_file = 'l', cert_password_file = 'l.password' }",
        ),
    ] {
        check(&format!("{file};{more}"), &format!("{toml};{expected}"));
    }
    check(
        "listeners=SASL_PLAINTEXT://a:1;sasl.enabled.mechanisms=OAUTHBEARER;sasl.oauthbearer.expected.issuer=i;\
         sasl.oauthbearer.expected.audience=a;sasl.oauthbearer.jwks.endpoint.url=https://k;\
         confluent.oauth.groups.claim.name=teams",
        "listeners = 'SASL_PLAINTEXT://a:1';security.sasl_mechanisms = 'OAUTHBEARER';\
         security.oauth = { issuer = 'i', audience = 'a', jwks_url = 'https://k', groups_claim = 'teams' }",
    );
}

#[test]
fn a_restriction_that_sq_lacks_fails_the_translation() {
    let base = "listeners=A://a:1,B://a:2;listener.security.protocol.map=A:SASL_SSL,B:SASL_SSL;\
        ssl.keystore.location=k;ssl.truststore.location=t;listener.name.a.ssl.client.auth=required;authorizer.class.name=c";
    translated(base).unwrap();
    for (more, cause) in [
        ("create.topic.policy.class.name=c", "create.topic.policy"),
        (
            "listener.security.protocol.map=A:SSL,B:SSL;ssl.principal.mapping.rules=RULE:^(?!CN=a)(.*)$/$1/",
            "mapping.rules",
        ),
        ("ssl.enabled.protocols=TLSv1.3", "TLSv1.2"),
        ("sasl.enabled.mechanisms=GSSAPI", "SASL mechanisms"),
        (
            "sasl.enabled.mechanisms=PLAIN;listener.name.a.sasl.enabled.mechanisms=SCRAM-SHA-256",
            "SASL mechanisms",
        ),
        ("sasl.enabled.mechanisms=OAUTHBEARER", "expected.issuer"),
        ("listeners=C://a:1", "no protocol for C"),
        ("controller.listener.names=A,B", "no listener for clients"),
        ("super.users=${env:USERS}", "config provider"),
    ] {
        let error = translated(&format!("{base};{more}")).expect_err(more);
        assert!(error.contains(cause), "{more}: {error}");
    }
}
