"""Tests of stages.sh, which decides whether CI has passed."""

import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = """set -euo pipefail
halfway() {{ false; true; }}
if (($# > 0)); then "$@"; exit; fi
LOGS=logs LIMIT_SECONDS=600
source "{library}"
begin_stages
{stages}
end_stages
"""


def run(*stages):
    with tempfile.TemporaryDirectory() as directory:
        script = SCRIPT.format(library=Path(__file__).resolve().with_name("stages.sh"), stages="\n".join(stages))
        Path(directory, "run").write_text(script)
        done = subprocess.run(["bash", "run"], cwd=directory, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.partition("\nStage ")[2]


class Stages(unittest.TestCase):
    def test_a_run_passes_and_counts_its_tests(self):
        code, summary = run("start a 1 echo '2 passed, 0 failed'", "stage 'b c' 1 echo '3 passed, 0 failed'")
        self.assertEqual((code, summary.splitlines()[-1]), (0, "5 passed, 0 failed"))

    def test_a_run_goes_on_and_lists_every_failure(self):
        failing = ("start a 1 sh -c 'echo test x ... FAILED; exit 3'", "stage b 1 halfway")
        code, summary = run(*failing, "LIMIT_SECONDS=0 stage c 1 sleep 600", "stage d 1 true")
        self.assertEqual(code, 1)
        for expected in ("exit code 3", "test x ... FAILED", "=== b failed", "over its limit", "1 of 4 stages passed"):
            self.assertIn(expected, summary)


if __name__ == "__main__":
    unittest.main()
