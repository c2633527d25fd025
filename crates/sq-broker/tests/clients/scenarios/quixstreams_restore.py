"""An exactly-once quixstreams application loses its local state, and restores it from a compacted changelog."""

import shutil

from suite.clients import HERE, TOOLS

from .feed import Feed
from .pipeline import Pipeline, create_output, key, running_totals
from .stage import COMPACT_SOON, Stage

CHANGELOG = "changelog__totals--input--default"


def run(stage: Stage) -> None:
    # quixstreams exits if a leader moves while it takes its assignment, so it needs a steady cluster.
    state = stage.directory / "state"
    command = (TOOLS / "quixstreams/bin/python", HERE / "programs/running_totals.py", stage.bootstrap, state)
    pipeline = Pipeline(stage, "totals", Feed(stage, key), create_output(stage))

    application = stage.start("application", *command)
    # The application creates its changelog.
    stage.leaders(CHANGELOG)
    stage.topic("alter", CHANGELOG, COMPACT_SOON)
    pipeline.wait_progress()
    stage.crash(stage.leaders(CHANGELOG)[0], pipeline.wait_progress)
    pipeline.catch_up()
    # Every key gets another checkpoint, however few there were before.
    pipeline.wait_progress()
    pipeline.catch_up()
    stage.wait_compacted(CHANGELOG)

    application.kill()
    shutil.rmtree(state)
    stage.start("application", *command)
    pipeline.wait_progress()
    pipeline.check(running_totals)
