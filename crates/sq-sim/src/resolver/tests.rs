//! A resolver with a scripted name server, in virtual time.

use super::*;

const ADDRESS: &str = "broker.test:9093";

#[derive(Default)]
struct Server {
    delay_seconds: u64,
    /// The last byte of the address.
    answer: Option<u8>,
    lookups: usize,
}

struct Fixture {
    server: Arc<Mutex<Server>>,
    resolver: Resolver,
}

impl Fixture {
    fn new() -> Self {
        let server = Arc::new(Mutex::new(Server::default()));
        let asked = Arc::clone(&server);
        let resolver = Resolver::new(Arc::new(SystemClock), move |lookup| {
            let server = Arc::clone(&asked);
            server.lock().lookups += 1;
            let delay_seconds = server.lock().delay_seconds;
            tokio::spawn(async move {
                pass(delay_seconds).await;
                let answer = server.lock().answer;
                let found = answer.map(|n| vec![([127, 0, 0, n], 0).into()]);
                lookup.finish(found.ok_or_else(|| io::Error::other("unknown")));
            });
        });
        Self { server, resolver }
    }

    async fn set(&self, delay_seconds: u64, answer: Option<u8>) {
        pass(1).await;
        let mut server = self.server.lock();
        server.delay_seconds = delay_seconds;
        server.answer = answer;
    }

    /// Connects while every address but one hangs. Returns the milliseconds that it took.
    async fn connect(&self, listening: u8) -> Result<u128, String> {
        let began = SystemClock.now();
        let open = async |addresses: Vec<SocketAddr>| {
            if addresses != [([127, 0, 0, listening], 9093).into()] {
                pass(60).await;
                return Err(io::ErrorKind::TimedOut.into());
            }
            Ok(began.elapsed().as_millis())
        };
        let connected = self.resolver.connect(ADDRESS, open).await;
        connected.map_err(|error| error.to_string())
    }
}

async fn pass(seconds: u64) {
    SystemClock.sleep(Duration::from_secs(seconds)).await;
}

#[tokio::test(start_paused = true)]
async fn a_lookup_outlives_its_callers() {
    let f = Fixture::new();
    f.set(5, Some(1)).await;
    for _ in 0..2 {
        let prepared = f.resolver.prepare(ADDRESS, Duration::from_secs(2)).await;
        assert_eq!(prepared.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
    assert_eq!(f.connect(1).await, Ok(1000));
    assert_eq!(f.server.lock().lookups, 1);
}

#[tokio::test(start_paused = true)]
async fn the_last_good_address_outlasts_a_day_of_failures() {
    let f = Fixture::new();
    f.set(0, Some(1)).await;
    assert_eq!(f.connect(1).await, Ok(0));
    f.set(20, None).await;
    assert_eq!([f.connect(1).await, f.connect(1).await], [Ok(100), Ok(0)]);
    pass(3600).await;
    assert_eq!(f.connect(1).await, Ok(1000));
    let failure = f.resolver.failure(ADDRESS).unwrap();
    assert_eq!(failure, "the lookup failed after 20.0s: unknown");
    pass(MAX_FAILING.as_secs()).await;
    f.set(0, None).await;
    assert_eq!(f.connect(1).await.unwrap_err(), "unknown");
    f.set(0, Some(2)).await;
    assert_eq!(f.connect(2).await, Ok(0));
    assert_eq!(f.resolver.failure(ADDRESS), None);
}

#[tokio::test(start_paused = true)]
async fn a_new_address_is_used_as_soon_as_it_is_known() {
    let f = Fixture::new();
    for address in [1, 2] {
        f.set(0, Some(address)).await;
        assert_eq!(f.connect(address).await, Ok(0));
    }
    // A restarted pod has no name for a second.
    f.set(0, None).await;
    let (took, ()) = tokio::join!(f.connect(3), f.set(0, Some(3)));
    assert!((1000..=1200).contains(&took.unwrap()));
    f.set(5, Some(4)).await;
    assert!((5000..=5300).contains(&f.connect(4).await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn an_ip_address_needs_no_lookup() {
    let f = Fixture::new();
    for (address, is_valid) in [("127.0.0.1:1", true), ("[::1]:1", true), ("host", false)] {
        let prepared = f.resolver.prepare(address, SLOW_LOOKUP).await;
        assert_eq!(prepared.is_ok(), is_valid, "{address}");
    }
    assert_eq!(f.server.lock().lookups, 0);
}

#[test]
fn slow_lookups_are_logged_once_a_minute() {
    let mut name = Name::default();
    let start = SystemClock.now();
    let warnings = (0..12).filter_map(|round| {
        let now = start + Duration::from_secs(10 * round);
        assert!(name.begin(now));
        name.finish(Ok(Vec::new()), now + Duration::from_secs(5))
    });
    assert_eq!(warnings.collect::<Vec<_>>(), ["the lookup took 5.0s"; 2]);
}
