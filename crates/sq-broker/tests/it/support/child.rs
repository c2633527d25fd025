//! Waits for child processes. Each has a limit, because the timeout of [`block_on`] cannot
//! interrupt a blocking call. A child that logs a panic fails its test.
#![expect(
    clippy::disallowed_methods,
    reason = "keeps the logs of real processes"
)]

use std::fs::File;
use std::future::Future;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::block_on;

const LIMIT: Duration = Duration::from_mins(2);

/// A broker outlives the panic of a task, so its exit code does not show one.
#[track_caller]
fn assert_no_panic(log: &[u8]) {
    let log = String::from_utf8_lossy(log);
    let from_panic = log.lines().skip_while(|line| !line.contains("panicked at"));
    let lines: Vec<_> = from_panic.take(20).collect();
    assert!(
        lines.is_empty(),
        "the child process logged a panic:\n{}",
        lines.join("\n")
    );
}

/// A child that is killed when dropped, and whose log is then checked for a panic.
pub(crate) struct Watched {
    child: Child,
    log: Option<File>,
}

impl Watched {
    /// Sends standard error to a temporary file.
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self::with_file(command, tempfile::tempfile().unwrap())
    }

    /// Sends standard error to a new file at `path`.
    pub(crate) fn with_log(command: &mut Command, path: &Path) -> Self {
        // Truncating would erase the log of an earlier child that is not checked yet.
        let _ = std::fs::remove_file(path);
        Self::with_file(command, File::create_new(path).unwrap())
    }

    /// Leaves standard error to the test, as a pipe that is not checked.
    pub(crate) fn with_pipe(command: &mut Command) -> Self {
        let child = command.stderr(Stdio::piped()).spawn().unwrap();
        Self { child, log: None }
    }

    fn with_file(command: &mut Command, log: File) -> Self {
        let child = command.stderr(log.try_clone().unwrap()).spawn().unwrap();
        Self {
            child,
            log: Some(log),
        }
    }

    /// What the child has logged so far.
    pub(crate) fn log(&self) -> Vec<u8> {
        let Some(file) = &self.log else {
            return Vec::new();
        };
        let mut log = vec![0; file.metadata().unwrap().len().try_into().unwrap()];
        file.read_exact_at(&mut log, 0).unwrap();
        log
    }
}

impl Deref for Watched {
    type Target = Child;

    fn deref(&self) -> &Child {
        &self.child
    }
}

impl DerefMut for Watched {
    fn deref_mut(&mut self) -> &mut Child {
        &mut self.child
    }
}

impl Drop for Watched {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        // A second panic would abort every test.
        if std::thread::panicking() {
            let log = self.log();
            let tail = String::from_utf8_lossy(&log[log.len().saturating_sub(2000)..]);
            eprintln!("the end of the log of process {}:\n{tail}", self.child.id());
        } else {
            assert_no_panic(&self.log());
        }
    }
}

/// Runs `wait`, which must return once the child dies. At `limit`, kills the child and fails.
#[track_caller]
fn kill_after<T>(limit: Duration, pid: Pid, what: &str, wait: impl FnOnce() -> T) -> T {
    let (done, waiting) = mpsc::channel::<()>();
    let (result, timed_out) = std::thread::scope(|scope| {
        let watchdog = scope.spawn(move || {
            let timed_out = waiting.recv_timeout(limit) == Err(RecvTimeoutError::Timeout);
            if timed_out {
                let _ = kill_process(pid, Signal::KILL);
            }
            timed_out
        });
        let result = wait();
        drop(done);
        (result, watchdog.join().unwrap())
    });
    assert!(!timed_out, "the child process did not {what} in {limit:?}");
    result
}

/// Runs `wait`, which blocks until the child does `what` or dies.
#[track_caller]
pub(crate) fn wait_for<T>(child: &mut Child, what: &str, wait: impl FnOnce(&mut Child) -> T) -> T {
    kill_after(LIMIT, Pid::from_child(child), what, || wait(child))
}

#[track_caller]
pub(crate) fn wait_for_exit(child: &mut Child) -> ExitStatus {
    wait_for(child, "exit", Child::wait).unwrap()
}

#[track_caller]
pub(crate) fn wait_for_output(child: Child) -> Output {
    let output = output_within(LIMIT, child);
    assert_no_panic(&output.stderr);
    output
}

#[track_caller]
fn output_within(limit: Duration, child: Child) -> Output {
    let pid = Pid::from_child(&child);
    kill_after(limit, pid, "exit", || child.wait_with_output()).unwrap()
}

fn spawn_piped(command: &mut Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.stdin(Stdio::null()).spawn().unwrap()
}

pub(crate) trait RunToExit {
    /// Like [`Command::output`], but with a limit. Replaces all three standard streams.
    fn run_to_exit(&mut self) -> Output;
}

impl RunToExit for Command {
    #[track_caller]
    fn run_to_exit(&mut self) -> Output {
        wait_for_output(spawn_piped(self))
    }
}

/// Runs the calling test in a child process, where it shares no allocator or signal handler with
/// other tests.
pub(crate) fn in_own_process(test: impl Future<Output = ()>) {
    const CHILD: &str = "SQ_TEST_CHILD";
    if std::env::var_os(CHILD).is_some() {
        return block_on(test);
    }
    // The test harness names each thread after its test.
    let child = spawn_piped(
        Command::new(std::env::current_exe().unwrap())
            .args(["--exact", std::thread::current().name().unwrap()])
            .env(CHILD, "1"),
    );
    // The child's own limits come first, so that it reports the cause and stops its children.
    let output = output_within(3 * LIMIT, child);
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}{stderr}"
    );
}

#[test]
#[should_panic(expected = "the child process did not exit in 10ms")]
fn a_child_that_does_not_exit_fails_its_test() {
    let child = spawn_piped(Command::new("sleep").arg("600"));
    output_within(Duration::from_millis(10), child);
}

/// A child that really panics, and exits with 0.
fn surviving_a_panic() -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--nocapture", "a_child_that_does_not_exit_fails_its_test"]);
    command.stdout(Stdio::null());
    command
}

#[test]
#[should_panic(expected = "the child process logged a panic")]
fn a_watched_child_that_logs_a_panic_fails_its_test() {
    let mut child = Watched::spawn(&mut surviving_a_panic());
    assert!(wait_for_exit(&mut child).success());
}

#[test]
#[should_panic(expected = "the child process logged a panic")]
fn a_command_that_logs_a_panic_fails_its_test() {
    surviving_a_panic().run_to_exit();
}
