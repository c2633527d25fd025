//! Reloads certificates when their files change.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_config::TlsFiles;
use sq_sim::task;
use sq_sim::{Clock, FileSystem};
use tokio::sync::watch;

use super::loaded::Loaded;
use super::{Material, Usage};

/// Comparing contents also catches renames and symlink swaps.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Refused files can become valid with time, but decrypting them at every poll would be costly.
const POLLS_PER_RETRY: u32 = 5;

#[derive(Debug)]
pub(super) struct Current {
    pub(super) loaded: Loaded,
    /// Why the files on disk are not in use.
    pub(super) error: Option<String>,
}

/// Loads the files, and reloads them until the last receiver is dropped.
pub(super) async fn watch_files(
    files: TlsFiles,
    usage: Usage,
    fs: Arc<dyn FileSystem>,
    clock: Arc<dyn Clock>,
) -> io::Result<watch::Receiver<Current>> {
    let in_use = Material::read(&*fs, &files, &usage.section).await?;
    let loaded = Loaded::new(&in_use, &usage, clock.wall_ms())?;
    // A flaw does not stop a start: some clients may accept the certificate, and there is no other to keep.
    loaded.warn();
    let (sender, receiver) = watch::channel(Current {
        loaded,
        error: None,
    });
    let mut reloader = Reloader {
        usage,
        sender,
        in_use,
        refused: None,
    };
    task::spawn(task::job(&*Arc::clone(&clock), "tls_reload", async move {
        loop {
            tokio::select! {
                biased;
                () = reloader.sender.closed() => return,
                () = clock.sleep(POLL_INTERVAL) => {}
            }
            task::isolate(async {
                match Material::read(&*fs, &files, &reloader.usage.section).await {
                    Ok(found) => reloader.consider(found, clock.wall_ms()),
                    Err(error) => reloader.report(Err(error)),
                }
            })
            .await;
        }
    }));
    Ok(receiver)
}

struct Reloader {
    usage: Usage,
    sender: watch::Sender<Current>,
    in_use: Material,
    /// With the number of polls that have found it since the last attempt.
    refused: Option<(Material, u32)>,
}

impl Reloader {
    fn consider(&mut self, found: Material, now_ms: u64) {
        match self.refused.take() {
            _ if found == self.in_use => self.report(Ok(())),
            Some((refused, polls)) if refused == found && polls < POLLS_PER_RETRY => {
                self.refused = Some((refused, polls + 1));
            }
            _ => {
                let outcome = self.load(&found, now_ms);
                if outcome.is_ok() {
                    self.in_use = found;
                } else {
                    self.refused = Some((found, 1));
                }
                self.report(outcome);
            }
        }
    }

    fn load(&self, found: &Material, now_ms: u64) -> io::Result<()> {
        let loaded = Loaded::new(found, &self.usage, now_ms)?;
        loaded.check_replaces(&self.sender.borrow().loaded, now_ms)?;
        loaded.warn();
        self.sender.send_replace(Current {
            loaded,
            error: None,
        });
        let file = found.cert_name();
        tracing::info!(file, "reloaded TLS certificates");
        Ok(())
    }

    fn report(&self, outcome: io::Result<()>) {
        let error = outcome.err().map(|error| error.to_string());
        if error.is_some() && error != self.sender.borrow().error {
            tracing::warn!(
                error,
                "TLS reload failed; keeping the previous certificates"
            );
        }
        self.sender.send_modify(|current| current.error = error);
    }
}
