//! `sq dev`: a cluster of broker processes on loopback.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures_util::future::BoxFuture;
use rustix::process::{Pid, Signal, kill_process};
use sq_cli::demo::{self, Demo};
use sq_client::{Connection, Credentials, Dialer};
use sq_config::HostPort;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest, ClusterStatus};
use sq_sim::{Clock, SystemClock};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::net::unix::pipe;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use super::serve::{load_settings, may_take_hangups, stop_signal};
use super::{LogFormat, LogLines, dev_layout, http_flags, resources};

const DEFAULT_HTTP_PORT: u16 = 9080;
/// Settings that cannot be the same for every broker.
const PER_BROKER_VARIABLES: [&str; 7] = [
    "SQ_ADVERTISE",
    "SQ_ADVERTISED_LISTENERS",
    "SQ_CLUSTER_JOIN",
    "SQ_CLUSTER_PEER_ADVERTISE",
    "SQ_CLUSTER_PEER_LISTEN",
    "SQ_HTTP_LISTEN",
    "SQ_LISTENERS",
];
const ANONYMOUS_HINT: &str = "sq dev connects anonymously; with security.authorization, add User:ANONYMOUS to security.super_users and set cluster.secret_file";
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Arguments of `sq dev`.
#[derive(Clone, Debug, Args)]
pub struct DevArgs {
    /// Number of brokers; 4 with --demo, so that three replicas have room to move.
    #[arg(long, value_name = "N", default_value_t = 3, default_value_if("demo", "true", "4"), value_parser = clap::value_parser!(u16).range(1..=64))]
    nodes: u16,
    /// Parent of the data directories broker-1, broker-2, ... A later run resumes the cluster.
    #[arg(long, value_name = "DIR", default_value = "./sq-dev-data")]
    data_dir: PathBuf,
    /// Client port of the first broker; the others follow. 0 picks free ports.
    #[arg(long, value_name = "PORT", default_value_t = 9092)]
    base_port: u16,
    /// HTTP address of the first broker; the others follow [default: 127.0.0.1:9080, or free ports].
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<HostPort>,
    /// Serve no console or metrics.
    #[arg(long, conflicts_with = "http")]
    no_http: bool,
    /// Write a light load to the topic sq-demo, whose segments roll every few seconds.
    #[arg(long)]
    demo: bool,
    /// Configuration file (TOML) for every broker.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Allow settings meant only for tests and benchmarks.
    #[arg(long)]
    unsafe_test_settings: bool,
}

/// The broker processes, by the number of their data directory.
struct Supervisor {
    args: DevArgs,
    log: Arc<LogLines>,
    children: BTreeMap<u16, Child>,
    addresses: BTreeMap<u16, HostPort>,
    consoles: BTreeMap<u16, String>,
    starting: JoinSet<(u16, Option<Greeting>)>,
    log_copiers: JoinSet<()>,
}

/// The addresses that a broker prints once it has started.
struct Greeting {
    address: HostPort,
    console: Option<String>,
}

impl DevArgs {
    /// Runs the brokers until SIGTERM, SIGINT or SIGHUP. Their logs go to `log`.
    pub async fn run(self, log: &Arc<LogLines>) -> ExitCode {
        self.run_boxed(log).await
    }

    /// Compiled in this crate, so that the binary does not compile it alone and last.
    #[cfg_attr(fuzzing, inline)]
    fn run_boxed(self, log: &Arc<LogLines>) -> futures_util::future::BoxFuture<'_, ExitCode> {
        Box::pin(self.supervise(log))
    }

    async fn supervise(self, log: &Arc<LogLines>) -> ExitCode {
        let mut supervisor = Supervisor {
            args: self,
            log: Arc::clone(log),
            children: BTreeMap::new(),
            addresses: BTreeMap::new(),
            consoles: BTreeMap::new(),
            starting: JoinSet::new(),
            log_copiers: JoinSet::new(),
        };
        let result = match stop_signal(Arc::clone(log), may_take_hangups()) {
            Ok(mut stop) => tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => Ok(()),
                result = supervisor.supervise() => result,
            },
            Err(error) => Err(error.into()),
        };
        supervisor.stop().await;
        let Err(error) = result else {
            return ExitCode::SUCCESS;
        };
        log.push(format!("sq: {error:#}\n").as_bytes());
        ExitCode::FAILURE
    }

    fn http_flags(&self, position: u16) -> Vec<String> {
        let flag = |host: &str, first| {
            format!("--http={}", HostPort::new(host, nth_port(first, position)))
        };
        match &self.http {
            Some(first) => vec![flag(first.socket_host(), first.port)],
            None if self.no_http => Vec::new(),
            None if self.base_port == 0 => vec![flag("127.0.0.1", 0)],
            None => {
                // The default must not take a port that a later broker needs for its clients.
                let offset = nth_port(DEFAULT_HTTP_PORT, position).checked_sub(self.base_port);
                let is_needed = offset.is_some_and(|offset| offset < self.nodes);
                vec![
                    flag("127.0.0.1", if is_needed { 0 } else { DEFAULT_HTTP_PORT }),
                    "--http-fallback".to_owned(),
                ]
            }
        }
    }

    /// Whether ACLs apply to this command's own requests. The brokers report invalid settings.
    fn needs_acls(&self) -> bool {
        load_settings(self.config.clone(), &[]).is_ok_and(|loader| {
            let security = loader.settings.security;
            security.authorization
                && !security
                    .super_users
                    .iter()
                    .any(|user| user == "User:ANONYMOUS")
        })
    }

    /// Gives a broker its share of the memory, and its own journal directory.
    fn share_resources(&self, node: u16, command: &mut Command) {
        let Ok(settings) = load_settings(self.config.clone(), &[]).map(|loader| loader.settings)
        else {
            return;
        };
        command.env(resources::BROKERS_VARIABLE, self.nodes.to_string());
        if let Some(dir) = settings.journal.dir {
            command.env("SQ_JOURNAL_DIR", dir.join(format!("broker-{node}")));
        }
    }

    /// Boxed, so that it is compiled in this crate, where it shares the broker's storage code.
    #[cfg_attr(fuzzing, inline)]
    fn choose_nodes(&self) -> BoxFuture<'_, Result<BTreeMap<u16, bool>>> {
        Box::pin(dev_layout::choose_nodes(&self.data_dir, self.nodes))
    }

    /// Runs before any broker starts, since a broker's own advice would name the flags of `sq serve`.
    async fn check_ports(&self) -> Result<()> {
        let (nodes, base_port) = (self.nodes, self.base_port);
        ensure!(
            base_port.checked_add(nodes - 1).is_some(),
            "--base-port {base_port} leaves no room for {nodes} ports"
        );
        if let Some(http) = &self.http {
            ensure!(
                http.port.checked_add(nodes - 1).is_some(),
                "--http {http} leaves no room for {nodes} ports"
            );
            let host = http.socket_host();
            let advice = |port| format!("--http {}", HostPort::new(host, port));
            dev_layout::check_ports(host, http.port, nodes, advice).await?;
        }
        let advice =
            |port| format!("--base-port {port}, and give other commands -b 127.0.0.1:{port}");
        dev_layout::check_ports("127.0.0.1", base_port, nodes, advice).await
    }
}

impl Supervisor {
    async fn supervise(&mut self) -> Result<()> {
        let needs_acls = self.args.needs_acls();
        let nodes = self.args.choose_nodes().await?;
        // A resumed cluster may have them.
        ensure!(
            !needs_acls || nodes.values().any(|is_member| *is_member),
            ANONYMOUS_HINT
        );
        self.args.check_ports().await?;
        self.start_all(nodes).await?;
        for ((_, address), child) in self.addresses.iter().zip(self.children.values()) {
            let id = wait_for_cluster(address, self.children.len()).await;
            let id = if needs_acls {
                id.context(ANONYMOUS_HINT)
            } else {
                id
            }?;
            let _ = writeln!(io::stdout(), "broker {id} pid {} {address}", child.id());
        }
        let _demo = self.start_demo().await.context("cannot start the demo")?;
        let _ = writeln!(io::stdout(), "ready");
        self.print_consoles();
        loop {
            SystemClock.sleep(POLL_INTERVAL).await;
            self.reap();
        }
    }

    async fn start_demo(&self) -> Result<Option<AbortOnDropHandle<()>>> {
        let Some(address) = self.addresses.values().next().filter(|_| self.args.demo) else {
            return Ok(None);
        };
        let load = sq_sim::task::spawn(Demo::prepare(address).await?.run());
        Ok(Some(AbortOnDropHandle::new(load)))
    }

    fn print_consoles(&self) {
        let mut lines: Vec<_> = self
            .consoles
            .values()
            .map(|url| format!("console {url}\n"))
            .collect();
        if let Some(url) = self.consoles.values().next().filter(|_| self.args.demo) {
            lines.push(format!(
                "watch the rolls at {url}/#/partition?name={}\n",
                demo::TOPIC
            ));
        }
        let _ = io::stdout().write_all(lines.concat().as_bytes());
    }

    async fn start_all(&mut self, nodes: BTreeMap<u16, bool>) -> Result<()> {
        // Existing members need each other for a quorum, so they start together.
        let mut new = Vec::new();
        for ((node, is_member), position) in nodes.into_iter().zip(1..) {
            if is_member {
                self.spawn(node, position, None)?;
            } else {
                new.push((node, position));
            }
        }
        self.wait_until_listening().await?;
        // New ones join in turn, so that their ids follow their ports.
        for (node, position) in new {
            let seed = self.addresses.values().next();
            let flag = seed.map_or_else(
                || "--bootstrap-cluster".to_owned(),
                |seed| format!("--join={seed}"),
            );
            self.spawn(node, position, Some(&flag))?;
            self.wait_until_listening().await?;
        }
        Ok(())
    }

    /// Ports follow `position`, so that a decommissioned broker leaves no gap.
    fn spawn(&mut self, node: u16, position: u16, flag: Option<&str>) -> Result<()> {
        let args = &self.args;
        let port = nth_port(args.base_port, position);
        let mut command = Command::new(std::env::current_exe()?);
        command
            .args([
                "serve",
                "--exit-with-parent",
                &format!("--listen=127.0.0.1:{port}"),
                "--data-dir",
            ])
            .arg(dev_layout::dir(&args.data_dir, node))
            .args(flag)
            .args(args.http_flags(position))
            .arg(match self.log.format() {
                LogFormat::Text => "--log-format=text",
                LogFormat::Json => "--log-format=json",
            })
            .args(
                args.unsafe_test_settings
                    .then_some("--unsafe-test-settings"),
            )
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Otherwise Ctrl-C would signal each broker twice, which skips its clean shutdown.
            .process_group(0);
        for name in PER_BROKER_VARIABLES {
            command.env_remove(name);
        }
        args.share_resources(node, &mut command);
        // A line for every roll would scroll the console's address away.
        if args.demo && std::env::var_os("SQ_LOG").is_none() {
            command.env("SQ_LOG", "warn");
        }
        if let Some(config) = &args.config {
            command.arg("--config").arg(config);
        }
        let child = self
            .children
            .entry(node)
            .or_insert(command.spawn().context("cannot start a broker")?);
        let (stdout, mut stderr) = (lines(child.stdout.take())?, lines(child.stderr.take())?);
        let greeting = read_greeting(stdout, !args.no_http);
        self.starting.spawn(async move { (node, greeting.await) });
        let log = Arc::clone(&self.log);
        self.log_copiers.spawn(async move {
            while let Ok(Some(line)) = stderr.next_line().await {
                log.forward(&format!("broker-{node}"), &line);
            }
        });
        Ok(())
    }

    async fn wait_until_listening(&mut self) -> Result<()> {
        while let Some(started) = self.starting.join_next().await {
            let (node, greeting) = started?;
            let greeting = greeting
                .with_context(|| format!("broker-{node} did not start; see its log above"))?;
            self.addresses.insert(node, greeting.address);
            self.consoles
                .extend(greeting.console.map(|url| (node, url)));
        }
        Ok(())
    }

    fn reap(&mut self) {
        self.children.retain(|node, child| {
            let Ok(Some(status)) = child.try_wait() else {
                return true;
            };
            self.log
                .forward(&format!("broker-{node}"), &format!("ended with {status}"));
            false
        });
    }

    async fn stop(mut self) {
        self.signal(Signal::TERM);
        self.signal(Signal::CONT);
        let deadline = SystemClock.now() + STOP_TIMEOUT;
        while !self.children.is_empty() {
            SystemClock.sleep(POLL_INTERVAL).await;
            self.reap();
            if SystemClock.now() >= deadline {
                self.signal(Signal::KILL);
            }
        }
        self.log_copiers.join_all().await;
    }

    fn signal(&self, signal: Signal) {
        for child in self.children.values() {
            let _ = kill_process(Pid::from_child(child), signal);
        }
    }
}

/// Ports count up from `first`, unless it is 0.
fn nth_port(first: u16, position: u16) -> u16 {
    if first == 0 {
        0
    } else {
        first + (position - 1)
    }
}

async fn read_greeting(
    mut stdout: Lines<BufReader<pipe::Receiver>>,
    has_http: bool,
) -> Option<Greeting> {
    let first = stdout.next_line().await.ok()??;
    let address = first
        .split_whitespace()
        .find_map(|word| word.parse().ok())?;
    let mut console = None;
    while has_http && console.is_none() {
        console = stdout
            .next_line()
            .await
            .ok()??
            .strip_prefix(http_flags::GREETING)
            .map(str::to_owned);
    }
    Some(Greeting { address, console })
}

fn lines(output: Option<impl Into<OwnedFd>>) -> Result<Lines<BufReader<pipe::Receiver>>> {
    let output = output.context("the broker's output is not piped")?;
    Ok(BufReader::new(pipe::Receiver::from_owned_fd(output.into())?).lines())
}

/// Waits until a broker sees all the others and the voters are promoted. Returns its id.
async fn wait_for_cluster(address: &HostPort, nodes: usize) -> Result<u32> {
    let dialer = Dialer::system(Credentials::default(), STATUS_TIMEOUT);
    let mut client = Connection::open(&dialer, address).await?;
    let deadline = SystemClock.now() + 2 * STATUS_TIMEOUT;
    while SystemClock.now() < deadline {
        let status: ClusterStatus = client
            .call(&ClusterAdminRequest::of(&AdminCommand::Status))
            .await?
            .result()?;
        let alive = || {
            status
                .brokers
                .iter()
                .filter(|broker| broker.alive == Some(true))
        };
        let voters = alive().filter(|broker| broker.voter == Some(true)).count();
        if alive().count() >= nodes && (nodes < 3 || voters >= 3) {
            return Ok(status.reported_by);
        }
        SystemClock.sleep(POLL_INTERVAL).await;
    }
    bail!("the broker at {address} does not see a cluster of {nodes} brokers")
}
