//! Decides which requests the HTTP port answers, before any login.
//!
//! Rules:
//! - Without a login, data goes only to the broker's own names. By DNS rebinding, any web page could read it under another.
//!   Checked by `each_request_gets_its_verdict`.

use std::net::IpAddr;

use axum::http::header::{self, HeaderMap};
use axum::http::uri::Authority;
use sq_config::Settings;

const FOREIGN_HOST: &str = "Without a login, this port answers only to localhost, an IP address or the broker's own names. Add this name to http.hosts.\n";
const PLAINTEXT: &str = "A password would cross the network unencrypted. Set http.tls, or open the console through a tunnel to localhost. \
     Behind a proxy that ends TLS, set http.allow_plaintext_logins.\n";

/// Who a path is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Console,
    /// They reach a broker under any name.
    Scrapers,
}

/// Why a request from `peer` gets no answer, if it does not.
pub(super) fn refusal(
    settings: &Settings,
    audience: Audience,
    peer: IpAddr,
    headers: &HeaderMap,
) -> Option<&'static str> {
    let http = &settings.http;
    if settings.is_secured() {
        let is_private =
            http.tls || http.allow_plaintext_logins || peer.to_canonical().is_loopback();
        return (audience == Audience::Console && !is_private).then_some(PLAINTEXT);
    }
    // A page's script cannot remove this header.
    let may_be_page =
        audience == Audience::Console || headers.contains_key(header::ACCEPT_LANGUAGE);
    let host = Authority::try_from(headers.get(header::HOST)?.as_bytes());
    (may_be_page && !host.is_ok_and(|host| is_own(settings, host.host()))).then_some(FOREIGN_HOST)
}

fn is_own(settings: &Settings, host: &str) -> bool {
    let host = host.trim_matches(['[', ']']).trim_end_matches('.');
    let mut addresses = vec![settings.advertised(0)];
    addresses.extend(
        settings
            .listeners
            .iter()
            .map(|listener| listener.advertised),
    );
    addresses.extend(
        [&settings.http.listen, &settings.cluster.peer_advertise]
            .into_iter()
            .flatten()
            .cloned(),
    );
    let configured = addresses
        .iter()
        .map(|address| &address.host)
        .chain(&settings.http.hosts);
    let mut names = configured
        .map(String::as_str)
        .chain(["localhost", sq_config::host_name()]);
    host.parse::<IpAddr>().is_ok() || names.any(|name| name.eq_ignore_ascii_case(host))
}

#[test]
fn each_request_gets_its_verdict() {
    use Audience::{Console, Scrapers};
    const OPEN: &str = "listeners = 'PLAINTEXT://Own.example:1'\nhttp.listen = '0.0.0.0:1'\nhttp.hosts = 'proxy.example'";
    const SECURED: &str = "security.authorization = true";
    let (far, near) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([127, 0, 0, 1]));
    let proxied = format!("{SECURED}\nhttp.allow_plaintext_logins = true");
    for (settings, audience, peer, host, is_browser, expected) in [
        (
            OPEN,
            Console,
            far,
            "page.example:1",
            false,
            Some(FOREIGN_HOST),
        ),
        (
            OPEN,
            Console,
            near,
            "page.example",
            true,
            Some(FOREIGN_HOST),
        ),
        (OPEN, Console, far, "own.example:1", true, None),
        (OPEN, Console, far, "proxy.example", true, None),
        (OPEN, Console, far, "[::1]:1", true, None),
        (OPEN, Scrapers, far, "alias.example", false, None),
        (
            OPEN,
            Scrapers,
            far,
            "page.example",
            true,
            Some(FOREIGN_HOST),
        ),
        (SECURED, Console, far, "localhost", true, Some(PLAINTEXT)),
        (SECURED, Console, near, "alias.example", true, None),
        (SECURED, Scrapers, far, "alias.example", false, None),
        (&proxied, Console, far, "alias.example", true, None),
    ] {
        let mut headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
        headers.extend(is_browser.then(|| (header::ACCEPT_LANGUAGE, "en".parse().unwrap())));
        let found = refusal(
            &Settings::from_toml(settings).unwrap(),
            audience,
            peer,
            &headers,
        );
        assert_eq!(found, expected, "{audience:?} {peer} {host}");
    }
}
