//! Reloads certificates when their files change.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TlsFiles;
use sq_sim::task;
use sq_sim::{Clock, FileSystem};
use tokio::sync::watch;

use super::PemFiles;

/// Comparing contents also catches renames and symlink swaps.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Builds a value from the files and the time, and rebuilds it until the last receiver is dropped.
pub(super) async fn watch_files<F: FileSystem, T: Send + Sync + 'static>(
    files: TlsFiles,
    fs: Arc<F>,
    clock: Arc<dyn Clock>,
    build: impl Fn(&PemFiles, u64) -> io::Result<T> + Send + Sync + 'static,
) -> io::Result<watch::Receiver<T>> {
    let mut loaded = PemFiles::read(&*fs, &files).await?;
    let (sender, receiver) = watch::channel(build(&loaded, clock.wall_ms())?);
    task::spawn(task::job(&*Arc::clone(&clock), "tls_reload", async move {
        let mut last_error = None;
        loop {
            tokio::select! {
                biased;
                () = sender.closed() => return,
                () = clock.sleep(POLL_INTERVAL) => {}
            }
            let reloading = task::isolate(async {
                let current = PemFiles::read(&*fs, &files).await?;
                if current != loaded {
                    sender.send_replace(build(&current, clock.wall_ms())?);
                    loaded = current;
                    let file = files.cert_file.as_ref().map(tracing::field::debug);
                    tracing::info!(target: "sq_broker::security::tls::reload", file, "reloaded TLS certificates");
                }
                io::Result::Ok(())
            });
            let error = reloading
                .await
                .and_then(Result::err)
                .map(|error| error.to_string());
            if error.is_some() && error != last_error {
                tracing::warn!(target: "sq_broker::security::tls::reload", error,
                    "TLS reload failed; keeping the previous certificates"
                );
            }
            last_error = error;
        }
    }));
    Ok(receiver)
}
