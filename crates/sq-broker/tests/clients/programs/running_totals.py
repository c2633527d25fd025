"""An exactly-once quixstreams application: `running_totals.py BOOTSTRAP STATE_DIR`.

For each number in `input` it writes the total of that key's numbers to `output`.
"""

import sys

from copy_loop import AVOID_COORDINATOR_HANG
from quixstreams import Application, State


def add(number: int, state: State) -> int:
    total = state.get("total", 0) + number
    state.set("total", total)
    return total


def main(bootstrap: str, state_dir: str) -> None:
    reconnect = {"reconnect.backoff.max.ms": 500}
    app = Application(
        broker_address=bootstrap,
        consumer_group="totals",
        auto_offset_reset="earliest",
        processing_guarantee="exactly-once",
        commit_interval=0.2,
        state_dir=state_dir,
        # A static member replaces its killed predecessor without waiting for the session timeout.
        consumer_extra_config=reconnect | {"group.instance.id": "totals"},
        producer_extra_config=reconnect | AVOID_COORDINATOR_HANG,
    )
    app.dataframe(app.topic("input")).apply(add, stateful=True).to_topic(app.topic("output"))
    app.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
