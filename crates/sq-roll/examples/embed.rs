//! Open, append, tail and close: `cargo run -p sq-roll --example embed`.

use sq_roll::RollingLog;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let dir = tempfile::tempdir()?;
    let log = RollingLog::open(dir.path()).await?;
    let mut tail = log.tail(0);
    for word in ["one", "two", "three"] {
        log.append(word).await?; // Durable when it returns.
        if let Some(entry) = tail.next().await? {
            println!("{}: {:?}", entry.offset, entry.record.value);
        }
    }
    Ok(log.close().await?)
}
