//! Listeners with their own certificates, and the names of clients that log in with one.

use std::net::SocketAddr;
use std::path::Path;

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};

use super::*;
use crate::support::child::RunToExit;

/// Writes a self-signed `NAME.crt` for loopback, and `NAME.pem`, which also has the key.
fn certify(dir: &Path, name: &str, unit: &str) -> String {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.distinguished_name = DistinguishedName::new();
    let subject = &mut params.distinguished_name;
    subject.push(DnType::OrganizationalUnitName, unit);
    subject.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let both = format!("{certificate}{}", key.serialize_pem());
    fs::write(dir.join(format!("{name}.pem")), both).unwrap();
    fs::write(dir.join(format!("{name}.crt")), &certificate).unwrap();
    certificate
}

const SETTINGS: &str = "reserve_bytes = 0
listener_protocols = 'IN:SSL,OUT:SSL'
security.authorization = true
security.super_users = 'User:root;User:PARTNER'
[tls]
cert_file = 'inner.pem'
ca_file = 'staff.crt'
client_auth = 'required'
principal_mapping_rules = 'RULE:^CN=(.*),OU=Apps$/$1/L'
[tls.listener.OUT]
cert_file = 'outer.pem'
ca_file = 'Partner.crt'
principal_mapping_rules = 'RULE:^CN=(.*),.*$/$1/U'";

#[test]
fn each_listener_has_its_own_certificate_and_rules() {
    let temporary = TempDir::new().unwrap();
    let dir = temporary.path();
    for name in ["inner", "outer", "Partner"] {
        certify(dir, name, "Other");
    }
    let staff = [("Root", "Apps"), ("Pay", "Apps"), ("Guest", "Other")];
    let staff = staff.map(|(name, unit)| certify(dir, name, unit));
    fs::write(dir.join("staff.crt"), staff.concat()).unwrap();
    fs::write(dir.join("sq.toml"), SETTINGS).unwrap();
    // A broker reports the address of its first listener.
    let command = |words: &[&str], [first, second]: [&str; 2]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sq"));
        let listeners = format!("{first}://127.0.0.1:0,{second}://127.0.0.1:0");
        command.current_dir(dir).env("SQ_LISTENERS", listeners);
        command.args(words).arg("--config=sq.toml");
        command.stdout(Stdio::piped());
        command
    };
    let start = |order| {
        let log = dir.join("log");
        Process::started(Watched::with_log(&mut command(&["serve"], order), &log))
    };
    let sq = |address: SocketAddr, server: &str, client: &str, line: &str| {
        let [ca, own] = [format!("{server}.crt"), format!("{client}.pem")].map(|f| dir.join(f));
        let (ca, own) = (ca.display(), own.display());
        commands::sq(
            address,
            &format!("{line} --tls-ca {ca} --tls-cert {own}"),
            "",
        )
    };
    let refused = "topic list --timeout-ms 500";

    let broker = start(["IN", "OUT"]);
    let inner = |client, line| sq(broker.address, "inner", client, line);
    inner("Root", "topic create t hidden").unwrap();
    inner(
        "Root",
        "acl add --allow-principal User:pay --producer --topic t",
    )
    .unwrap();
    assert_eq!(inner("Pay", "topic list").unwrap(), "t\t1 partitions\n");
    inner("Partner", refused).unwrap_err();
    let is_logged = || {
        inner("Guest", refused).unwrap_err();
        let log = fs::read_to_string(dir.join("log")).unwrap();
        log.contains("gives a name to the subject") && log.contains("CN=Guest,OU=Other")
    };
    assert!((0..60).any(|_| is_logged()));
    drop(broker);

    let broker = start(["OUT", "IN"]);
    let listed = sq(broker.address, "outer", "Partner", "topic list").unwrap();
    assert_eq!(listed.lines().count(), 2);
    sq(broker.address, "inner", "Partner", refused).unwrap_err();
    sq(broker.address, "outer", "Root", refused).unwrap_err();
    drop(broker);

    let check = || command(&["config", "check"], ["IN", "OUT"]).run_to_exit();
    assert!(check().status.success());
    fs::copy(dir.join("outer.crt"), dir.join("outer.pem")).unwrap();
    let error = String::from_utf8(check().stderr).unwrap();
    assert!(error.contains("outer.pem"), "{error}");
}
