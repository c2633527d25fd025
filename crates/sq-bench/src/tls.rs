//! `tls`: librdkafka's throughput over TLS, compared with a plaintext listener of the same broker.

use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::batch::value;
use crate::broker::{self, ANY_PORT};
use crate::librdkafka::{self, Setting};
use crate::stats::{median, per_second};
use crate::subprocess::Subprocess;
use crate::table::{Row, Table, Target, Unit};
use crate::wire::Connection;

const RECORD_BYTES: usize = 1024;

/// Arguments of `tls`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    broker: broker::Args,
    /// Rounds per measurement.
    #[arg(long, default_value_t = 5)]
    rounds: u64,
    /// Records per round and protocol.
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let (sq, run) = args.broker.begin(args.rounds)?;
    let ca = format!("ssl.ca.location={}", make_certificate(run.dir())?);
    let settings: Result<Vec<Setting>, _> = ["security.protocol=SSL", &ca]
        .into_iter()
        .map(str::parse)
        .collect();
    let settings = settings.map_err(anyhow::Error::msg)?;
    let (mut produce, mut fetch) = (Vec::new(), Vec::new());
    for _ in 0..args.rounds {
        run.step("plaintext, then TLS");
        let data_dir = tempfile::tempdir_in(run.dir())?;
        let (_broker, plain, tls) = start(&sq, run.dir(), data_dir.path())?;
        let measure = |address: &str, topic: &str, settings: &[Setting]| {
            Connection::open(plain.parse()?)?.create_topic(topic, 1, &[])?;
            let (value, records) = (value(RECORD_BYTES), args.records);
            let sent = librdkafka::batched_with(address, topic, 1, &value, records, settings)?;
            // Direct writes leave the page cache cold.
            librdkafka::consume(address, topic, 0, records, settings)?;
            let read = librdkafka::consume(address, topic, 0, records, settings)?;
            anyhow::Ok([sent, read].map(|run| per_second(run.bytes, run.took) / 1e6))
        };
        let [plain_sent, plain_read] = measure(&plain, "plain", &[])?;
        let [tls_sent, tls_read] = measure(&tls, "tls", &settings)?;
        produce.push((plain_sent, tls_sent));
        fetch.push((plain_read, tls_read));
    }
    let mut table = Table::new("tls: librdkafka, records of 1 KiB");
    for (job, rounds) in [("produce", produce), ("fetch", fetch)] {
        let ratio = median(rounds.iter().map(|(plain, tls)| tls / plain));
        table.push(
            Row::new(format!("{job}, TLS vs plaintext"))
                .beside(median(rounds.iter().map(|r| r.0)), Unit::MegabytesPerSecond)
                .figure(median(rounds.iter().map(|r| r.1)), Unit::MegabytesPerSecond)
                .judge(ratio, Unit::Times, Target::AtLeast(0.7)),
        );
    }
    crate::run::print(&table, &run.finish()?)
}

/// Returns the path of a self-signed certificate.
fn make_certificate(dir: &Path) -> Result<String> {
    let arguments = "req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem \
        -subj /CN=127.0.0.1 -addext subjectAltName=IP:127.0.0.1";
    let output = Command::new("openssl")
        .args(arguments.split(' '))
        .current_dir(dir)
        .output();
    let output = output.context("openssl can't be started")?;
    ensure!(output.status.success(), "openssl failed: {output:?}");
    Ok(dir.join("cert.pem").display().to_string())
}

/// Returns a broker with its plaintext and TLS addresses.
fn start(sq: &Path, certificates: &Path, data_dir: &Path) -> Result<(Subprocess, String, String)> {
    let probes = (TcpListener::bind(ANY_PORT)?, TcpListener::bind(ANY_PORT)?);
    let (plain, tls) = (probes.0.local_addr()?, probes.1.local_addr()?);
    drop(probes);
    let mut broker = Command::new(sq)
        .arg("serve")
        .env("SQ_LOG", "warn")
        .env("SQ_DATA_DIR", data_dir)
        .env("SQ_LISTENERS", format!("PLAINTEXT://{plain},SSL://{tls}"))
        .env("SQ_TLS_CERT_FILE", certificates.join("cert.pem"))
        .env("SQ_TLS_KEY_FILE", certificates.join("key.pem"))
        .stdout(Stdio::piped())
        .spawn()
        .map(Subprocess)?;
    let line = broker.first_line()?;
    ensure!(
        line.contains(&plain.to_string()),
        "sq did not start: {line:?}"
    );
    Ok((broker, plain.to_string(), tls.to_string()))
}
