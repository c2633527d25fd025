//! The metrics of background tasks.

use sq_sim::Clock;
use sq_sim::task::{Supervisor, TaskStatus};

use super::Exposition;

pub(crate) fn export(clock: &dyn Clock, out: &mut Exposition) {
    let tasks = clock.task_supervisor().map(Supervisor::statuses);
    let rows = |value: fn(&TaskStatus) -> u64| {
        tasks
            .iter()
            .flatten()
            .map(move |task| ([task.name.to_owned()], value(task)))
    };
    out.counters(
        "task_panics",
        "Panics of a background task or of its jobs",
        ["task"],
        rows(|task| task.panics),
    );
    out.gauges(
        "tasks_stopped",
        "Background tasks that a panic has stopped until the broker restarts",
        ["task"],
        rows(|task| task.stopped),
    );
}
