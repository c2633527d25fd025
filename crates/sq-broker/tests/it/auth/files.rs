//! The files that logins are read from.

use std::fs;

use tempfile::TempDir;

use super::Secured;
use crate::input::{run, utf16};

#[test]
fn logins_are_read_in_utf_8_and_marked_utf_16() {
    let broker = Secured::run(TempDir::new().unwrap(), &[]);
    let path = broker.dir.path().join("login");
    fs::write(&path, utf16("pä:ss\r\n")).unwrap();
    let add = format!("user add al --password-file {}", path.display());
    broker.sq(&add, "").unwrap();
    let (password, properties) = (
        "--sasl-username al --sasl-password-file",
        "--command-config",
    );
    for (flags, content) in [
        (password, "pä:ss".into()),
        (password, utf16("pä:ss\r\n")),
        (properties, utf16("sasl.username=al\r\nsasl.password=pä:ss")),
        (
            properties,
            b"sasl.jaas.config=M required username\\=al password\\=\"p\\u00e4\\:ss\";".to_vec(),
        ),
    ] {
        fs::write(&path, content).unwrap();
        // The listener refuses this request without a login.
        let line = format!("topic list -b {} {flags} login", broker.process.address);
        let (succeeded, _, error) = run(&broker.dir, &line);
        assert_eq!((succeeded, &*error), (true, ""));
    }
}
