//! `sq cluster safe-to-stop`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use sq_protocol::admin::cluster::{StopCheck, admin};
use sq_sim::{Clock, SystemClock};

use super::{Options, POLL_INTERVAL};
use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route};
use crate::flags::duration_ms;
use crate::output;

const NOT_YET: u8 = 3;
const NEVER: u8 = 4;

#[derive(Clone, Debug, Args)]
pub(super) struct SafeToStopArgs {
    /// Broker id [default: the broker at the bootstrap address].
    id: Option<u32>,
    /// Wait this long for it to become safe, such as 10m.
    #[arg(long, value_name = "DURATION", value_parser = duration_ms)]
    wait: Option<i64>,
    /// Accept the downtime that no wait avoids, such as that of topics with a replication factor of 1.
    #[arg(long)]
    ignore_permanent: bool,
    #[command(flatten)]
    pub(super) options: Options,
}

impl SafeToStopArgs {
    pub(super) async fn run(self) -> Result<ExitCode> {
        let started = SystemClock.now();
        let wait = Duration::from_millis(self.wait.unwrap_or(0).unsigned_abs());
        let mut client = ClusterClient::connect(&self.options.broker).await?;
        let command = admin::SafeToStop {
            broker: self.broker(&mut client).await?,
            ignore_permanent: self.ignore_permanent,
        };
        let mut shown = None;
        loop {
            let check = call_admin(&mut client, Route::Any, &command).await?;
            let code = exit_code(&check, self.ignore_permanent);
            if code != NOT_YET || SystemClock.now() - started >= wait {
                self.options.print(&check, &check.to_string())?;
                if check.safe {
                    note_if_down(&mut client, check.broker).await;
                }
                return Ok(code.into());
            }
            if shown.as_ref() != Some(&check) {
                for risk in check.reasons.iter().filter(|risk| !risk.permanent) {
                    self.options
                        .broker
                        .context()
                        .note(format_args!("waiting: {}", risk.message));
                }
                shown = Some(check);
            }
            SystemClock.sleep(POLL_INTERVAL).await;
        }
    }

    async fn broker(&self, client: &mut ClusterClient) -> Result<u32> {
        if let Some(id) = self.id {
            return Ok(id);
        }
        if self.options.broker.has_several_addresses() {
            bail!("with several bootstrap addresses, give the id of the broker to check");
        }
        let status = call_admin(client, Route::Any, &admin::Status {}).await?;
        Ok(status.reported_by)
    }
}

/// Such a broker is safe to stop, but the operator may have meant the machine with that number.
async fn note_if_down(client: &mut ClusterClient, id: u32) {
    let status = call_admin(client, Route::Any, &admin::Status {}).await;
    let mut brokers = status.iter().flat_map(|status| &status.brokers);
    if let Some(broker) = brokers.find(|broker| broker.id == id && broker.alive == Some(false)) {
        let address = broker
            .address
            .as_deref()
            .unwrap_or("no address")
            .escape_debug();
        output::note(format_args!(
            "broker {id} ({address}) is already down, so this says nothing about a running broker"
        ));
    }
}

fn exit_code(check: &StopCheck, ignore_permanent: bool) -> u8 {
    if check.safe {
        0
    } else if !ignore_permanent && check.reasons.iter().any(|risk| risk.permanent) {
        NEVER
    } else {
        NOT_YET
    }
}

#[test]
fn the_exit_code_says_whether_a_wait_helps() {
    let code = |safe, permanent: &[bool], ignore| {
        let reasons = permanent
            .iter()
            .map(|permanent| sq_protocol::admin::cluster::StopRisk {
                kind: String::new(),
                message: String::new(),
                permanent: *permanent,
            });
        let (broker, reasons) = (1, reasons.collect());
        exit_code(
            &StopCheck {
                broker,
                safe,
                reasons,
            },
            ignore,
        )
    };
    assert_eq!(code(true, &[true], true), 0);
    assert_eq!(code(false, &[false], false), NOT_YET);
    assert_eq!(code(false, &[false, true], false), NEVER);
    assert_eq!(code(false, &[false, true], true), NOT_YET);
}
