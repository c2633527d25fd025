//! [Cost](super::cost) loads of librdkafka over TLS.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use super::cost::{Pace, measure, topic};
use super::results::Figure;
use super::session::{Session, Topic};
use crate::batch::value;
use crate::librdkafka::{Setting, batched_with, consume};
use crate::writes::RECORD_BYTES;

const PASS_RECORDS: u64 = 200_000;

/// A broker's second listener.
pub(super) struct Listener {
    pub(super) address: SocketAddr,
    pub(super) certificate: PathBuf,
}

/// Returns the path of a file with a key and its self-signed certificate.
pub(super) fn make_certificate(dir: &Path) -> Result<PathBuf> {
    let arguments = "req -x509 -newkey rsa:2048 -nodes -keyout broker.pem -out broker.pem \
        -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1";
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(dir)
        .output();
    let output = output.context("the TLS jobs need openssl on PATH")?;
    ensure!(output.status.success(), "openssl failed: {output:?}");
    Ok(std::path::absolute(dir.join("broker.pem"))?)
}

struct Client {
    bootstrap: String,
    topic: String,
    settings: [Setting; 2],
}

impl Client {
    fn new(session: &mut Session<'_>, name: &'static str) -> Result<Self> {
        let listener = session.brokers.tls.as_ref().context("no TLS listener")?;
        let ca = listener.certificate.to_string_lossy();
        let settings = [("security.protocol", "SSL"), ("ssl.ca.location", &*ca)];
        Ok(Self {
            bootstrap: listener.address.to_string(),
            settings: settings.map(Setting::from),
            topic: session.topics.name(Topic(name, topic(1).1))?,
        })
    }

    fn send(&self) -> Result<u64> {
        let (bootstrap, topic, value) = (&self.bootstrap, &self.topic, value(RECORD_BYTES));
        batched_with(bootstrap, topic, 1, &value, PASS_RECORDS, &self.settings)?;
        Ok(PASS_RECORDS)
    }
}

pub(super) fn produce(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let client = Client::new(session, "tls-produce")?;
    let job = ("Producing over TLS", "record", Pace::Saturating);
    measure(session, job, || client.send())
}

pub(super) fn fetch(session: &mut Session<'_>) -> Result<Vec<Figure>> {
    let client = Client::new(session, "tls-fetch")?;
    let (bootstrap, topic, records) = (&client.bootstrap, &client.topic, client.send()?);
    let job = ("Fetching over TLS", "record", Pace::Saturating);
    measure(session, job, || {
        consume(bootstrap, topic, records, &client.settings).map(|()| records)
    })
}
