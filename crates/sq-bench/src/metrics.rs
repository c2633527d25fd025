//! A scrape of a broker's `/metrics`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use anyhow::{Context as _, Result, ensure};

/// The text of one scrape.
#[derive(Debug)]
pub(crate) struct Metrics(pub(crate) String);

/// The response to a GET. It fails unless the status is 200.
pub(crate) fn get(address: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let status = response.lines().next().unwrap_or_default();
    ensure!(status.contains(" 200 "), "GET {path} failed: {status:?}");
    Ok(response)
}

impl Metrics {
    pub(crate) fn scrape(address: SocketAddr) -> Result<Self> {
        get(address, "/metrics").map(Self)
    }

    /// The value of a series, or the sum over all labels if `name` has none.
    pub(crate) fn get(&self, name: &str) -> Result<f64> {
        self.0
            .lines()
            .filter_map(|line| line.strip_prefix(name))
            .filter(|rest| rest.starts_with([' ', '{']))
            .filter_map(|rest| rest.rsplit(' ').next()?.parse::<f64>().ok())
            .reduce(|sum, value| sum + value)
            .with_context(|| format!("the broker has no metric {name}"))
    }
}

#[cfg(test)]
mod tests {
    use super::Metrics;

    #[test]
    fn series_are_summed_and_a_missing_one_is_an_error() {
        let text = "# TYPE a counter\na{b=\"x\"} 1\na{b=\"y\"} 2\na_count 8\n";
        let metrics = Metrics(text.to_owned());
        let get = |name| metrics.get(name).ok();
        assert_eq!(get("a"), Some(3.0));
        assert_eq!(get("a{b=\"y\"}"), Some(2.0));
        assert_eq!(get("a_count"), Some(8.0));
        assert_eq!(get("b"), None);
    }
}
