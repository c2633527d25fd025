//! Hides the credentials in a URL that is shown to a person.

use super::value::REDACTED;

/// A query parameter is taken for a credential if its name contains one of these.
const SECRET_WORDS: [&str; 9] = [
    "auth", "code", "cred", "jwt", "key", "pass", "secret", "sig", "token",
];

/// Replaces the password of a URL, and query parameters that look like credentials. Other text
/// is returned as it is. The URL need not be valid, because a password often lacks its escapes.
pub fn redact_url(text: &str) -> String {
    let is_http = |scheme: &str| ["http", "https"].contains(&&*scheme.trim().to_ascii_lowercase());
    // The scheme may be mistyped. Other URIs, such as audiences, may have a harmless name before an `@`.
    let has_password = |rest: &str| {
        rest.split_once('@')
            .is_some_and(|(login, _)| login.contains(':'))
    };
    let url = text.split_once("://");
    let Some((scheme, rest)) = url.filter(|(scheme, rest)| is_http(scheme) || has_password(rest))
    else {
        return text.to_owned();
    };
    let (login, rest) = match rest.rsplit_once('@').filter(|_| has_login(rest)) {
        Some((login, rest)) => match login.split_once(':') {
            Some((user, password)) if !password.is_empty() => (format!("{user}:{REDACTED}@"), rest),
            // A name without a password is a token.
            _ => (format!("{REDACTED}@"), rest),
        },
        None => (String::new(), rest),
    };
    let Some((path, query)) = rest.split_once('?') else {
        return format!("{scheme}://{login}{rest}");
    };
    let pairs: Vec<_> = query.split('&').map(redact_parameter).collect();
    format!("{scheme}://{login}{path}?{}", pairs.join("&"))
}

/// Whether what follows the scheme starts with anything but a host and a port.
fn has_login(rest: &str) -> bool {
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let is_ipv6 = authority.starts_with('[');
    let port = authority.split_once(':').filter(|_| !is_ipv6);
    authority.contains('@') || port.is_some_and(|(_, port)| port.parse::<u16>().is_err())
}

fn redact_parameter(pair: &str) -> String {
    let is_secret = |name: String| SECRET_WORDS.iter().any(|word| name.contains(word));
    match pair.split_once('=') {
        Some((name, _)) if is_secret(name.to_ascii_lowercase()) => format!("{name}={REDACTED}"),
        _ => pair.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Loader;

    #[test]
    fn only_credentials_are_hidden() {
        for (url, expected) in [
            ("https://al:pw@h/keys", "https://al:*@h/keys"),
            ("HTTP://al:p@w/?#:@h:1/keys", "HTTP://al:*@h:1/keys"),
            ("htps://al:pw@h", "htps://al:*@h"),
            ("https://al:p/w@h", "https://al:*@h"),
            ("https://al:/w@h", "https://al:*@h"),
            ("https://token@[::1]/", "https://*@[::1]/"),
            ("https://token:@h", "https://*@h"),
            ("https://h/?p=b2c&API_KEY=x", "https://h/?p=b2c&API_KEY=*"),
        ] {
            assert_eq!(redact_url(url), expected.replace('*', REDACTED));
        }
        for plain in [
            "https://h:8443/jwk/app@example.com",
            "https://[::1]:8443/a@b",
            "api://a@b",
            "a:b@c",
        ] {
            assert_eq!(redact_url(plain), plain);
        }
    }

    #[test]
    fn every_setting_is_shown_without_them() {
        let (mut loader, url) = (Loader::default(), "https://al:hidden@h/keys");
        for key in ["jwks_url", "issuer", "issuer_aliases", "audience"] {
            loader.set(&format!("security.oauth.{key}"), url).unwrap();
        }
        let shown = format!("{:?}", loader.describe().collect::<Vec<_>>());
        assert_eq!(shown.matches("https://al:[redacted]@h/keys").count(), 4);
        assert_eq!(loader.settings.security.oauth.jwks_url.unwrap(), url);
    }
}
