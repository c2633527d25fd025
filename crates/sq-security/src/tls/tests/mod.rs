mod checks;
mod stores;

use std::io;
use std::path::Path;
use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, DnValue, IsCa, Issuer, KeyPair,
};
use sq_config::{ClientAuth, TlsFiles};
use sq_sim::{Clock, InMemoryFileSystem, Network, TcpNetwork, VirtualClock};
use sq_util::atomic_file;
use sq_util::testing::{Logged, block_on, disk, in_time, pass};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::ring::sign::any_supported_type;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ALL_VERSIONS, ClientConfig, SupportedProtocolVersion};

use super::*;

struct Identity {
    cert: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Identity {
    fn new(name: &str, parent: Option<&Self>, edit: impl FnOnce(&mut CertificateParams)) -> Self {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        edit(&mut params);
        let key = KeyPair::generate().unwrap();
        let cert = match parent {
            Some(parent) => params.signed_by(&key, &parent.issuer),
            None => params.self_signed(&key),
        };
        Self {
            cert: cert.unwrap().pem(),
            key: key.serialize_pem(),
            issuer: Issuer::new(params, key),
        }
    }

    fn ca(name: &str, parent: Option<&Self>) -> Self {
        Self::new(name, parent, |p| {
            p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        })
    }

    fn issue(&self, name: &str) -> String {
        Self::new(name, Some(self), |_| {}).pem()
    }

    fn pem(&self) -> String {
        [&*self.cert, &self.key].concat()
    }
}

fn listener(client_auth: ClientAuth) -> Usage {
    Usage {
        port: Port::Listener("SSL".into()),
        host: Some("127.0.0.1".into()),
        client_auth,
        section: "tls".into(),
    }
}

struct Fixture {
    fs: Arc<InMemoryFileSystem>,
    clock: Arc<VirtualClock>,
    ca: Identity,
}

impl Fixture {
    async fn new() -> Self {
        Self {
            fs: Arc::new(disk(1).await),
            clock: Arc::new(VirtualClock::new()),
            ca: Identity::ca("ca", None),
        }
    }

    async fn write(&self, name: &str, pem: impl AsRef<[u8]>, ca: &Identity) -> TlsFiles {
        let [cert_file, ca_file] =
            ["pem", "ca"].map(|e| Path::new("/data").join(name).with_extension(e));
        for (path, bytes) in [(&cert_file, pem.as_ref()), (&ca_file, ca.cert.as_bytes())] {
            atomic_file::replace(&*self.fs, path, bytes.to_vec().into())
                .await
                .unwrap();
        }
        TlsFiles {
            cert_file: (!pem.as_ref().is_empty()).then_some(cert_file),
            ca_file: Some(ca_file),
            ..TlsFiles::default()
        }
    }

    async fn server(&self, pem: impl AsRef<[u8]>, auth: ClientAuth) -> io::Result<Acceptor> {
        let files = self.write("server", pem, &self.ca).await;
        Acceptor::start(&files, listener(auth), self.fs.clone(), self.clock.clone()).await
    }

    /// Returns the client's subject, or the error of the side that failed first.
    async fn connect(
        &self,
        server: &Acceptor,
        pem: &str,
        ca: &Identity,
    ) -> Result<Option<String>, String> {
        let files = self.write("client", pem, ca).await;
        let pem = Material::read(&*self.fs, &files, "tls").await.unwrap();
        let connector = Connector::new(&pem, self.clock.wall_ms()).unwrap();
        let (near, far) = duplex(1 << 16);
        let client = async {
            let _ = connector.connect("127.0.0.1", near).await?.read_u8().await;
            Ok(())
        };
        let server = async { client_subject(&server.accept(far).await?) };
        let (client, server) = tokio::join!(Box::pin(client), Box::pin(server));
        client.and(server).map_err(|error| error.to_string())
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl ToString>, expected: &str) {
    let error = result.unwrap_err().to_string();
    assert!(error.contains(expected), "{error}");
}

#[test]
fn accepts_pem_as_tools_write_it() {
    block_on(async {
        let f = Fixture::new().await;
        let middle = Identity::ca("intermediate", Some(&f.ca));
        let leaf = middle.issue("server");
        let chain = format!("{leaf}{}", middle.cert);
        for pem in [
            format!("\u{feff}{}", chain.replace('\n', "\r\n")),
            format!("Bag Attributes\n{}", chain.replace('\n', " \n  ")),
            format!("{}{}", leaf.trim(), middle.cert.trim()),
            format!("{}{}{leaf}", f.ca.cert, middle.cert),
        ] {
            let server = f.server(pem, ClientAuth::None).await.unwrap();
            assert_eq!(f.connect(&server, "", &f.ca).await, Ok(None));
        }
        let server = f.server(leaf, ClientAuth::None).await.unwrap();
        assert_fails(f.connect(&server, "", &f.ca).await, "intermediates");
    });
}

#[test]
fn reads_inline_pem_and_ca_directories() {
    block_on(async {
        let f = Fixture::new().await;
        let directory = || Some(Source::file("/data".into()));
        let empty = Material::read_sources(&*f.fs, None, None, directory()).await;
        assert_fails(empty.map(drop), "has no readable PEM certificate");
        let other = Identity::ca("other", None);
        let marked = format!("\u{feff}{}", other.cert);
        let utf16: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for (name, bytes) in [
            ("/data/0a1b2c3d.0", Vec::from(&*f.ca.cert)),
            ("/data/key.pem", Vec::from(&*f.ca.key)),
            ("/data/old.pem.bak", Identity::ca("old", None).cert.into()),
            ("/data/other.crt", utf16.clone()),
        ] {
            atomic_file::replace(&*f.fs, Path::new(name), bytes.into())
                .await
                .unwrap();
        }
        let inline = Some(Source {
            inline: Some(f.ca.issue("client")),
            ..Source::file("ssl.certificate.pem".into())
        });
        let pem = Material::read_sources(&*f.fs, inline, None, directory()).await;
        let pem = pem.unwrap();
        assert_eq!(pem.identities(f.clock.wall_ms()).unwrap().len(), 1);
        assert_eq!(
            pem.trusted().unwrap().1.certificates,
            [&f.ca, &other].map(|ca| CertificateDer::from_pem_slice(ca.cert.as_bytes()).unwrap())
        );
        let unmarked = utf16[2..].to_vec().into();
        atomic_file::replace(&*f.fs, Path::new("/data/other.crt"), unmarked)
            .await
            .unwrap();
        let refused = Material::read_sources(&*f.fs, None, None, directory()).await;
        assert_fails(refused.map(drop), "line 1 has a NUL");
    });
}

#[test]
fn explains_unusable_files() {
    block_on(async {
        let f = Fixture::new().await;
        let old = Identity::new("old", None, |p| {
            p.not_after = rcgen::date_time_ymd(1980, 1, 1);
        });
        for (bytes, expected) in [
            (old.pem().as_bytes(), "expired at 1980"),
            (old.cert.as_bytes(), "no complete private key"),
            (old.key.as_bytes(), "no certificate"),
            (&old.cert.as_bytes()[..99], "truncated"),
            (
                [&*f.ca.cert, &old.key].concat().as_bytes(),
                "matches no certificate",
            ),
            (
                include_bytes!("fixtures/pbes2.pem"),
                "set tls.key_password_file",
            ),
            (
                include_bytes!("fixtures/legacy.p12"),
                "set tls.cert_password_file",
            ),
            (
                include_bytes!("fixtures/trust.jks"),
                "contains no private key",
            ),
            (b"\x30\x82\x01\x00\x30", "/data/server.pem: is truncated"),
        ] {
            assert_fails(f.server(bytes, ClientAuth::None).await, expected);
        }
    });
}

#[test]
fn verifies_the_server() {
    block_on(async {
        let f = Fixture::new().await;
        let server = f.server(f.ca.pem(), ClientAuth::None).await.unwrap();
        assert_eq!(f.connect(&server, "", &f.ca).await, Ok(None));
        assert_fails(
            f.connect(&server, "", &Identity::ca("ca", None)).await,
            "self-signed",
        );
        let unnamed = Identity::new("127.0.0.1", Some(&f.ca), |p| p.subject_alt_names.clear());
        let server = f.server(unnamed.pem(), ClientAuth::None).await.unwrap();
        for trusted in [&f.ca, &unnamed] {
            assert_fails(f.connect(&server, "", trusted).await, "subjectAltName");
        }
    });
}

#[test]
fn verifies_the_client_and_names_it_as_kafka_does() {
    block_on(async {
        let f = Fixture::new().await;
        let client = Identity::new(" Zoë,O=x ", Some(&f.ca), |p| {
            let email = DnType::CustomDnType(vec![1, 2, 840, 113_549, 1, 9, 1]);
            p.distinguished_name
                .push(email, DnValue::Ia5String("a@b".try_into().unwrap()));
            p.distinguished_name
                .push(DnType::StateOrProvinceName, "a b");
        });
        let subject = r"ST=a b,1.2.840.113549.1.9.1=#1603614062,CN=\ Zoë\,O\=x\ ";
        let stranger = Identity::ca("ca", None).issue("admin");
        for auth in [ClientAuth::Requested, ClientAuth::Required] {
            let server = f.server(f.ca.issue("server"), auth).await.unwrap();
            assert_eq!(
                f.connect(&server, &client.pem(), &f.ca).await,
                Ok(Some(subject.into()))
            );
            assert_fails(f.connect(&server, &stranger, &f.ca).await, "trusted CA");
            let anonymous = f.connect(&server, "", &f.ca).await;
            assert_eq!(
                anonymous.ok(),
                (auth == ClientAuth::Requested).then_some(None)
            );
        }
    });
}

impl Fixture {
    /// A listener that requires a client certificate, and trusts only `trusted`.
    async fn server_trusting(&self, trusted: &Identity) -> Acceptor {
        let files = self.write("server", self.ca.issue("server"), trusted).await;
        let (fs, clock) = (self.fs.clone(), self.clock.clone());
        Acceptor::start(&files, listener(ClientAuth::Required), fs, clock)
            .await
            .unwrap()
    }

    /// Connects with any pair of certificate and key, which [`Connector`] would refuse.
    async fn present(
        &self,
        server: &Acceptor,
        cert: &str,
        key: &str,
        version: &'static SupportedProtocolVersion,
    ) -> io::Result<Option<String>> {
        let files = self.write("client", "", &self.ca).await;
        let trust = trust::Trust::new(&Material::read(&*self.fs, &files, "tls").await?)?;
        let key = any_supported_type(&PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap());
        let chain = vec![CertificateDer::from_pem_slice(cert.as_bytes()).unwrap()];
        let identity = SingleCertAndKey::from(CertifiedKey::new(chain, key.unwrap()));
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(trust))
            .with_client_cert_resolver(Arc::new(identity));
        let (near, far) = duplex(1 << 16);
        let client = async {
            let connector = TlsConnector::from(Arc::new(config));
            connector
                .connect("127.0.0.1".try_into().unwrap(), near)
                .await?
                .read_u8()
                .await
        };
        let server = async { client_subject(&server.accept(far).await?) };
        tokio::join!(Box::pin(client), Box::pin(server)).1
    }
}

#[test]
fn a_trusted_certificate_admits_the_client_that_has_its_key() {
    block_on(async {
        let f = Fixture::new().await;
        for client in [
            Identity::ca("app", None),
            Identity::new("app", None, |p| p.is_ca = IsCa::ExplicitNoCa),
            Identity::new("app", Some(&Identity::ca("unlisted", None)), |_| {}),
        ] {
            let (server, other) = (f.server_trusting(&client).await, Identity::ca("app", None));
            for version in ALL_VERSIONS {
                let subject = f.present(&server, &client.cert, &client.key, version).await;
                assert_eq!(subject.unwrap().as_deref(), Some("CN=app"));
                assert_fails(
                    f.present(&server, &client.cert, &other.key, version).await,
                    "BadSignature",
                );
                assert_fails(
                    f.present(&server, &other.cert, &other.key, version).await,
                    "invalid peer certificate",
                );
            }
            assert!(f.connect(&server, "", &f.ca).await.is_err());
        }
    });
}

#[test]
fn a_trusted_certificate_must_be_valid_now() {
    block_on(async {
        let f = Fixture::new().await;
        for (years, expected) in [
            ((1975, 1980), "expired at 1980"),
            ((4000, 4001), "not valid before 4000"),
        ] {
            let client = Identity::new("app", None, |p| {
                p.not_before = rcgen::date_time_ymd(years.0, 1, 1);
                p.not_after = rcgen::date_time_ymd(years.1, 1, 1);
            });
            let server = f.server_trusting(&client).await;
            assert_fails(
                f.present(&server, &client.cert, &client.key, &TLS13).await,
                expected,
            );
        }
    });
}

#[test]
fn a_trusted_certificate_that_is_no_ca_issues_no_others() {
    block_on(async {
        let f = Fixture::new().await;
        let leaf = Identity::new("app", Some(&f.ca), |p| p.is_ca = IsCa::ExplicitNoCa);
        let server = f.server_trusting(&leaf).await;
        assert_fails(
            f.connect(&server, &leaf.issue("admin"), &f.ca).await,
            "trusted CA",
        );
        let server = f
            .server(leaf.issue("server"), ClientAuth::None)
            .await
            .unwrap();
        assert_fails(f.connect(&server, "", &leaf).await, "trusted CA");
    });
}

#[test]
fn a_trusted_certificate_connects_peers() {
    block_on(async {
        let f = Fixture::new().await;
        let shared = Identity::ca("broker", None);
        let files = f.write("peer", shared.pem(), &shared).await;
        let network = TlsNetwork::start(
            Arc::new(TcpNetwork),
            &files,
            None,
            f.fs.clone(),
            f.clock.clone(),
        );
        let network = network.await.unwrap();
        let mut listener = network.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { listener.accept().await?.0.write_u8(7).await });
        let mut stream = network.connect(&address).await.unwrap();
        assert_eq!(stream.read_u8().await.unwrap(), 7);
    });
}

#[test]
fn reloads_and_keeps_the_old_certificates_after_a_bad_reload() {
    block_on(async {
        let (f, log) = (Fixture::new().await, Logged::begin());
        let server = f
            .server(f.ca.issue("server"), ClientAuth::Required)
            .await
            .unwrap();
        let (old, new) = (&f.ca, &Identity::ca("new", None));
        f.write("server", [&*new.cert, &old.key].concat(), new)
            .await;
        pass(&f.clock, 4 * reload::POLL_INTERVAL).await;
        assert_eq!(log.lines_with("TLS reload failed").len(), 1);
        f.connect(&server, &old.issue("c"), old).await.unwrap();
        f.write("server", new.issue("server"), new).await;
        pass(&f.clock, 4 * reload::POLL_INTERVAL).await;
        f.connect(&server, &new.issue("c"), new).await.unwrap();
        assert_fails(f.connect(&server, &old.issue("c"), new).await, "trusted CA");
    });
}

#[test]
fn drops_silent_and_plaintext_clients() {
    block_on(async {
        let f = Fixture::new().await;
        let server = f.server(f.ca.pem(), ClientAuth::None).await.unwrap();
        for (sent, expected) in [
            (&b"\x16\x03"[..], "timed out"),
            (b"\0\0\0\x0a\0\x12", "plaintext"),
        ] {
            let (mut near, far) = duplex(1024);
            near.write_all(sent).await.unwrap();
            assert_fails(
                in_time(&f.clock, Box::pin(server.accept(far))).await,
                expected,
            );
        }
    });
}

#[test]
fn peers_need_a_certificate_and_do_not_wait_for_each_other() {
    block_on(async {
        let f = Fixture::new().await;
        let start = async |name, issuer: &Identity| {
            let files = f.write(name, issuer.issue(name), &f.ca).await;
            TlsNetwork::start(
                Arc::new(TcpNetwork),
                &files,
                None,
                f.fs.clone(),
                f.clock.clone(),
            )
            .await
            .unwrap()
        };
        let member = start("member", &f.ca).await;
        let stranger = start("stranger", &Identity::ca("other", None)).await;
        let mut listener = member.listen("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(async move { listener.accept().await?.0.write_u8(7).await });
        let _silent = TcpNetwork.connect(&address).await.unwrap();
        assert_fails(
            stranger.connect(&address).await.unwrap().read_u8().await,
            "UnknownCA",
        );
        assert_eq!(
            member
                .connect(&address)
                .await
                .unwrap()
                .read_u8()
                .await
                .unwrap(),
            7
        );
    });
}

#[test]
fn limits_match_the_manual() {
    use sq_util::testing::assert_limit;
    assert_limit(
        "TLS handshake, seconds",
        acceptor::HANDSHAKE_TIMEOUT.as_secs(),
    );
    assert_limit("Certificate or key file, bytes", material::MAX_FILE_BYTES);
    assert_limit("Listeners per broker", sq_meta::MAX_LISTENERS);
}
