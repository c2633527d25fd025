//! The metrics of certificates.

use std::collections::BTreeMap;

use sq_mirror::Gauges;
use sq_security::Security;
use sq_security::tls::{Expiry, Port};

use super::Exposition;

pub(crate) fn export(security: &Security, mirrors: &[Gauges], out: &mut Exposition) {
    // A file may list a certificate twice, and Prometheus refuses a repeated series.
    let (mut expiries, mut reloads) = (BTreeMap::new(), Vec::new());
    let mut add = |usage: &str, name: &str, all: &[Expiry]| {
        for expiry in all {
            let labels = [usage, name, expiry.role, &expiry.subject, &expiry.serial];
            expiries.insert(labels.map(str::to_owned), expiry.unix_seconds);
        }
    };
    for acceptor in security.acceptors() {
        let (usage, name) = match &acceptor.port {
            Port::Listener(name) => ("listener", name.as_str()),
            Port::Http => ("http", ""),
            Port::Peer => ("peer", ""),
        };
        add(usage, name, &acceptor.expiries());
        reloads.push((
            [usage, name].map(str::to_owned),
            acceptor.is_reload_failing().into(),
        ));
    }
    add("oauth", "", &security.issuer_expiries());
    for mirror in mirrors {
        add("mirror", &mirror.name, &mirror.certificates);
    }
    out.gauges(
        "certificate_expiry_timestamp_seconds",
        "The Unix time at which a certificate in use expires",
        ["use", "name", "role", "subject", "serial"],
        expiries,
    );
    out.gauges(
        "certificate_reload_failing",
        "Whether the certificate files were refused, so that the previous ones are still in use",
        ["use", "name"],
        reloads,
    );
}
