use rcgen::{ExtendedKeyUsagePurpose, GeneralSubtree, NameConstraints, SanType};
use tokio_rustls::rustls::pki_types::UnixTime;

use super::*;

fn elsewhere(params: &mut CertificateParams) {
    params.subject_alt_names = vec![SanType::DnsName("other.test".try_into().unwrap())];
}

impl Fixture {
    async fn trust(&self, ca: &Identity) -> trust::Trust {
        let files = self.write("client", "", ca).await;
        trust::Trust::new(&Material::read(&*self.fs, &files, "tls").await.unwrap()).unwrap()
    }

    fn accepts(&self, trust: &trust::Trust, chain: &[&Identity], host: &str) -> bool {
        let chain: Vec<_> = chain
            .iter()
            .map(|i| CertificateDer::from_pem_slice(i.cert.as_bytes()).unwrap())
            .collect();
        let now =
            UnixTime::since_unix_epoch(std::time::Duration::from_millis(self.clock.wall_ms()));
        let (host, usage) = (host.try_into().unwrap(), webpki::KeyUsage::server_auth());
        trust
            .verify(&chain[0], &chain[1..], usage, Some(&host), now)
            .is_ok()
    }
}

#[test]
fn the_common_name_counts_only_without_dns_names_and_name_constraints() {
    block_on(async {
        let f = Fixture::new().await;
        let trust = f.trust(&f.ca).await;
        for (name, host, expected) in [
            ("A.b.test", "a.b.test", true),
            ("*.b.test", "a.b.test", true),
            ("*.b.test", "c.a.b.test", false),
            ("*.test", "b.test", false),
            ("a.test", "b.test", false),
        ] {
            let leaf = Identity::new(name, Some(&f.ca), |_| {});
            assert_eq!(f.accepts(&trust, &[&leaf], host), expected, "{name} {host}");
        }
        assert!(!f.accepts(
            &trust,
            &[&Identity::new("a.test", Some(&f.ca), elsewhere)],
            "a.test"
        ));
        let limited = Identity::new("limited", Some(&f.ca), |p| {
            p.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            p.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![GeneralSubtree::DnsName("other.test".into())],
                excluded_subtrees: Vec::new(),
            });
        });
        let leaf = Identity::new("a.test", Some(&limited), |_| {});
        for trust in [trust, f.trust(&limited).await] {
            assert!(f.accepts(&trust, &[&leaf, &limited], "127.0.0.1"));
            assert!(!f.accepts(&trust, &[&leaf, &limited], "a.test"));
        }
    });
}

#[test]
fn a_check_and_a_reload_catch_what_the_other_side_would_reject() {
    block_on(async {
        let (f, log) = (Fixture::new().await, Logged::begin());
        let only = |purpose| {
            Identity::new("new", Some(&f.ca), |p| {
                p.extended_key_usages = vec![purpose];
            })
            .pem()
        };
        let other_host = Identity::new("new", Some(&f.ca), elsewhere).pem();
        let old = Identity::new("old", Some(&f.ca), |p| {
            p.not_after = rcgen::date_time_ymd(1980, 1, 1);
        });
        let (peer, listener) = (
            Usage::peer(Some("127.0.0.1".into())),
            listener(ClientAuth::None),
        );
        for (usage, pem, expected) in [
            (
                &peer,
                only(ExtendedKeyUsagePurpose::ServerAuth),
                "serverAuth,clientAuth",
            ),
            (
                &peer,
                Identity::ca("other", None).issue("new"),
                "peers that trust /data/server.ca",
            ),
            (&peer, other_host.clone(), "cluster.peer_advertise"),
            (&listener, other_host, "tls.allow_other_hosts"),
            (
                &listener,
                only(ExtendedKeyUsagePurpose::ClientAuth),
                "not for servers",
            ),
            (
                &listener,
                old.issue("new") + &old.cert,
                "intermediate CN=old",
            ),
        ] {
            let files = f.write("server", f.ca.issue("working"), &f.ca).await;
            let start = || Acceptor::start(&files, usage.clone(), f.fs.clone(), f.clock.clone());
            let check = || {
                check_files(
                    &*f.fs,
                    &files,
                    std::slice::from_ref(usage),
                    f.clock.wall_ms(),
                )
            };
            let running = start().await.unwrap();
            assert!(check().await.unwrap().is_empty());
            f.write("server", &pem, &f.ca).await;
            assert!(
                check().await.unwrap().first().unwrap().contains(expected),
                "{expected}"
            );
            pass(&f.clock, 2 * reload::POLL_INTERVAL).await;
            assert!(
                running.is_reload_failing() && log.lines_with(expected).len() == 1,
                "{expected}"
            );
            assert_eq!(running.expiries()[0].subject, "CN=working");
            // A broker starts with it, and then takes a renewal that is no worse.
            let restarted = start().await.unwrap();
            f.write("server", pem + "\n", &f.ca).await;
            pass(&f.clock, 2 * reload::POLL_INTERVAL).await;
            assert!(
                !restarted.is_reload_failing() && log.lines_with(expected).len() == 3,
                "{expected}"
            );
        }
    });
}

#[test]
fn a_reload_refuses_a_renewal_without_its_intermediate_or_from_another_ca() {
    block_on(async {
        let f = Fixture::new().await;
        let middle = Identity::ca("middle", Some(&f.ca));
        let server = f
            .server(middle.issue("old") + &middle.cert, ClientAuth::None)
            .await
            .unwrap();
        for (issuer, in_use) in [
            (&middle, "CN=old"),
            (&Identity::ca("other", None), "CN=old"),
            (&f.ca, "CN=new"),
        ] {
            f.write("server", issuer.issue("new"), &f.ca).await;
            pass(&f.clock, 2 * reload::POLL_INTERVAL).await;
            assert_eq!(server.expiries()[0].subject, in_use);
            assert_eq!(f.connect(&server, "", &f.ca).await, Ok(None));
        }
    });
}

#[test]
fn a_large_bundle_reports_only_the_cas_in_use() {
    block_on(async {
        let (f, mut bundle) = (
            Fixture::new().await,
            Identity::new("pinned", None, |p| p.is_ca = IsCa::ExplicitNoCa),
        );
        bundle.cert = bundle.cert.repeat(32) + &f.ca.cert;
        let trust = f.trust(&bundle).await;
        assert_eq!(trust.expiries().count(), 0);
        assert!(f.accepts(&trust, &[&Identity::ca("marked", Some(&f.ca))], "127.0.0.1"));
        assert_eq!(
            trust.expiries().map(|e| e.subject).collect::<Vec<_>>(),
            ["CN=ca"]
        );
    });
}

#[test]
fn a_listed_leaf_is_usable_without_its_issuer() {
    block_on(async {
        let f = Fixture::new().await;
        let leaf = Identity::new("broker", Some(&f.ca), |p| p.is_ca = IsCa::ExplicitNoCa);
        let files = f.write("peer", leaf.pem(), &leaf).await;
        assert!(
            check_files(&*f.fs, &files, &[Usage::peer(None)], f.clock.wall_ms())
                .await
                .unwrap()
                .is_empty()
        );
    });
}
