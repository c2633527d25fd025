//! Waits for child processes. Each has a limit, because the timeout of [`block_on`] cannot
//! interrupt a blocking call.

use std::future::Future;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::block_on;

const LIMIT: Duration = Duration::from_mins(2);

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
    output_within(LIMIT, child)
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
