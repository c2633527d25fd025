//! `sq mirror` from one secured broker to another.

use serde_json::Value;

use super::*;
use crate::support::{Batch, block_on, eventually};

fn write_properties(dir: &TempDir, source: &Secured, user: &str, password: &str) -> String {
    let path = dir.path().join(format!("{user}.properties"));
    let text = format!(
        "bootstrap.servers={}\nsecurity.protocol=SASL_PLAINTEXT\nsasl.mechanism=SCRAM-SHA-256\n\
         sasl.jaas.config=ScramLoginModule required username=\"{user}\" password=\"{password}\";",
        source.process.address
    );
    fs::write(&path, text).unwrap();
    format!("--source-config {}", path.display())
}

fn contains_password(dir: &std::path::Path) -> bool {
    fs::read_dir(dir).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return contains_password(&path);
        }
        let content = fs::read(path).unwrap_or_default();
        memchr::memmem::find(&content, PASSWORD.trim().as_bytes()).is_some()
    })
}

#[test]
fn two_commands_move_a_topic_with_its_group_and_no_secret() {
    block_on(async {
        let (source, files) = (Secured::start().await, TempDir::new().unwrap());
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("sq.toml"), "mirror.quiet_ms = 0").unwrap();
        let target = Secured::run(dir, &["--config", "sq.toml"]);
        source.sq("produce t", "a\nb\nc\n").unwrap();
        source
            .sq("topic trim t --before-offset 1 --yes", "")
            .unwrap();
        source.sq("consume t --group g -n 1", "").unwrap();
        let create = |file: &str| target.sq(&format!("mirror create old {file}"), "");
        let refused = |result: Result<String, String>, expected: &str| {
            let error = result.unwrap_err();
            assert!(error.contains(expected), "{error}");
        };
        refused(create("--source-config /missing"), "/missing: no such file");
        let wrong = write_properties(&files, &source, "checkout", "wrong");
        refused(create(&wrong), "login as \"checkout\" failed");
        let file = write_properties(&files, &source, "checkout", PASSWORD);
        source.allow("--topic t --operation describe");
        refused(
            create(&file),
            "t: the source's user needs the Read and DescribeConfigs",
        );
        source.allow("--topic t --operation read --operation describe-configs");
        source.allow("--group g --operation describe");
        for _ in 0..2 {
            assert_eq!(create(&file).unwrap(), "created old\n");
        }
        eventually("the copy is complete", async || {
            let status = target.sq("mirror status old --json", "").unwrap();
            serde_json::from_str::<Value>(&status).unwrap()["totals"]["lag_records"] == 0
        })
        .await;
        let read_only = "topic t is a read-only copy until `sq mirror promote old`";
        refused(target.sq("produce t", "x"), read_only);
        refused(target.sq("topic alter t --partitions 2", ""), read_only);
        target
            .sq("topic trim t --before-offset 2 --yes", "")
            .unwrap_err();
        refused(target.sq("mirror delete old", ""), "not promoted: t");
        assert!(
            target
                .sq("mirror promote old", "")
                .unwrap()
                .contains("copying")
        );
        refused(target.sq("produce t", "x"), read_only);

        refused(
            target.sq("mirror copy-acls old --yes", ""),
            "Describe permission on the cluster",
        );
        let admin = write_properties(&files, &source, "admin", ADMIN_PASSWORD);
        target
            .sq(&format!("mirror copy-acls old --yes {admin}"), "")
            .unwrap();
        assert_eq!(target.sq("acl list", ""), source.sq("acl list", ""));
        source.allow("--topic revoked --operation read");
        target
            .sq(&format!("mirror copy-acls old --yes {admin}"), "")
            .unwrap();
        source.sq("acl remove --topic revoked", "").unwrap();
        let again = |flags| target.sq(&format!("mirror copy-acls old --yes {admin}{flags}"), "");
        refused(again(""), "--remove-others");
        again(" --keep-others").unwrap();
        assert_ne!(target.sq("acl list", ""), source.sq("acl list", ""));
        again(" --remove-others").unwrap();
        assert_eq!(target.sq("acl list", ""), source.sq("acl list", ""));

        for _ in 0..2 {
            let promoted = target.sq("mirror promote old --yes --verify", "");
            assert_eq!(promoted.unwrap(), "promoted t\n");
        }
        assert_eq!(
            target.admin().await.append("t", Batch::of(1).bytes()).await,
            3
        );
        let resumed = target.sq("consume t --group g -n 1 --print offset,value", "");
        assert_eq!(resumed.unwrap(), "2\tc\n");
        assert!(target.sq("mirror list", "").unwrap().contains("promoted"));
        assert!(!contains_password(target.dir.path()));
        assert_eq!(target.sq("mirror delete old", "").unwrap(), "deleted old\n");
        assert_eq!(target.sq("topic list", "").unwrap().lines().count(), 1);
    });
}

#[test]
fn the_standby_follows_grants_and_revocations_and_keeps_its_own() {
    block_on(async {
        let (source, files) = (Secured::start().await, TempDir::new().unwrap());
        let standby = Secured::run(
            TempDir::new().unwrap(),
            &["--set=mirror.topics_interval_ms=100"],
        );
        let lists = |side: &Secured| {
            ["user", "acl", "quota"].map(|kind| side.sq(&format!("{kind} list"), "").unwrap())
        };
        source.allow("--topic t --operation read,describe-configs");
        source.sq("user add team", "first").unwrap();
        source
            .sq(
                "acl add --allow-principal team --topic t --operation read",
                "",
            )
            .unwrap();
        source
            .sq("quota set producer_byte_rate=5000 --user team", "")
            .unwrap();
        let file = write_properties(&files, &source, "checkout", PASSWORD);
        let create = format!("mirror create old {file} --follow-access");
        let refusal = standby.sq(&create, "").unwrap_err();
        assert!(refusal.contains("ClusterAction"), "{refusal}");
        source.allow("--cluster --operation cluster-action");
        standby.sq(&create, "").unwrap();
        assert_eq!(lists(&standby), lists(&source));
        standby
            .log_in(Mechanism::Plain, "team", "first")
            .await
            .unwrap();

        standby.sq("user add local", "own").unwrap();
        standby
            .sq(
                "acl add --allow-principal local --topic t --operation read",
                "",
            )
            .unwrap();
        source.sq("user add checkout", PASSWORD).unwrap();
        source
            .sq(
                "acl remove --allow-principal team --topic t --operation read",
                "",
            )
            .unwrap();
        source
            .sq("quota set consumer_byte_rate=7000 --user team", "")
            .unwrap();
        source
            .sq("quota unset producer_byte_rate --user team", "")
            .unwrap();
        source.sq("user delete team", "").unwrap();
        eventually("the revocations arrive", async || {
            let ([users, acls, quotas], [.., theirs]) = (lists(&standby), lists(&source));
            !users.contains("team") && !acls.contains("team") && quotas == theirs
        })
        .await;
        assert!(
            standby
                .log_in(Mechanism::Plain, "team", "first")
                .await
                .is_err()
        );
        standby
            .log_in(Mechanism::Plain, "local", "own")
            .await
            .unwrap();
        assert!(standby.sq("acl list", "").unwrap().contains("User:local"));
    });
}
