//! Records that get another topic name stay under the ACLs that deny them.

use tempfile::TempDir;

use super::{PASSWORD, Secured};
use crate::commands;

#[test]
fn no_rename_escapes_a_denial() {
    for mode in [&[][..], &["--bootstrap-cluster", "--secret-file=password"]] {
        let arguments = [mode, &["--set=remote.url=bucket"]].concat();
        let broker = Secured::run(TempDir::new().unwrap(), &arguments);
        let admin = |line: &str| broker.sq(line, "").unwrap();
        let password = broker.dir.path().join("checkout");
        std::fs::write(&password, PASSWORD).unwrap();
        let read = |topic: &str| {
            let login = "--timeout-ms 60000 --sasl-username checkout --sasl-password-file";
            let line = format!("consume {topic} {login} {}", password.display());
            commands::sq(broker.process.address, &line, "")
        };
        broker.sq("user add checkout", PASSWORD).unwrap();
        broker.allow("--operation read --topic *");
        admin("acl add --deny-principal checkout --operation read --topic pay");
        let write = |topic: &str| broker.sq(&format!("produce {topic}"), "a\n").unwrap();
        write("open");
        assert_eq!(read("open").unwrap(), "a\n");

        write("pay");
        admin("backup");
        for (line, name) in [
            ("undo --since -1h --yes", "pay-new"),
            ("topic undo pay --swap aside --yes", "aside"),
            ("topic undo pay --as old --yes", "old"),
            ("restore --topic open --as free", "free"),
            ("restore --topic pay --as restored", "restored"),
        ] {
            if line.contains("undo") {
                admin("topic delete pay");
                write("pay");
                let acls = admin("acl list");
                assert!(admin(line.trim_end_matches(" --yes")).contains("would be copied"));
                assert_eq!(admin("acl list"), acls);
            }
            admin(line);
            assert_eq!(admin(&format!("consume {name}")), "a\n");
            assert_eq!(read(name).is_ok(), name == "free", "{line}");
        }
    }
}
