"""Tests of stages.sh, which decides whether CI has passed, and of resuming a run."""

import os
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
QUEUE = """from suite.scheduler import *
jobs = [Command(name, ["sh", "-c", f"echo {name} >>target/ran; ! test -e target/{name}"], CAPACITY, 1, 60) for name in "ab"]
raise SystemExit(run_queue(jobs, Path("target"), resume_in=Path() if RESUMES else None))
"""
CI = Path(__file__).resolve().parent
RESUME = "resume_except setup"


def run_in(directory, *stages, **variables):
    Path(directory, "run").write_text(SCRIPT.format(library=CI / "stages.sh", stages="\n".join(stages)))
    env = os.environ | variables
    done = subprocess.run(["bash", "run"], cwd=directory, env=env, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout.partition("\nStage ")[2]


def run(*stages):
    with tempfile.TemporaryDirectory() as directory:
        return run_in(directory, *stages)


def stage(name):
    """It notes that it ran, and fails while target/NAME exists."""
    return f"stage {name} 1 sh -c 'echo {name} >>target/ran; ! test -e target/{name}'"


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


class Resuming(unittest.TestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.shell("git init -q; printf 'run\\nlogs\\ntarget\\n' >.gitignore; echo 1 >code; git add .; mkdir target")

    def shell(self, script):
        subprocess.run(["sh", "-ec", script], cwd=self.root, check=True)

    def expect(self, ran, *stages, code=0, **variables):
        notes = self.root / "target/ran"
        notes.write_text("")
        found, summary = run_in(self.root, *stages, **variables)
        self.assertEqual((found, notes.read_text().split()), (code, ran.split()), summary)
        return summary

    def test_only_setup_and_failed_stages_run_again(self):
        stages = RESUME, stage("setup"), stage("a"), stage("b")
        self.shell("touch target/b")
        self.expect("setup a b", *stages, code=1)
        self.expect("setup b", *stages, code=1)
        self.shell("rm target/b")
        self.assertRegex(self.expect("setup b", *stages), r"(?m)^a .* ok in an earlier run$")
        self.expect("setup", *stages)

    def test_an_interrupted_run_keeps_what_has_passed(self):
        self.expect("a", RESUME, stage("a"), "kill $$", stage("b"), code=130)
        self.expect("b", RESUME, stage("a"), stage("b"))

    def test_the_default_run_never_skips(self):
        self.expect("a", RESUME, stage("a"))
        self.expect("a", stage("a"))

    def test_every_change_of_a_file_counts(self):
        for change in ("true", "echo 2 >code", "echo 1 >'a b'", "mv 'a b' c", "chmod +x c", "rm code"):
            self.shell(change)
            self.expect("a", RESUME, stage("a"))
        self.shell("touch c; git add -A")
        self.expect("", RESUME, stage("a"))

    def test_other_seeds_and_arguments_count(self):
        self.expect("a", RESUME, stage("a"))
        self.expect("a", RESUME, stage("a") + " 500")
        for name in ("SEED", "PROPTEST_RNG_SEED", "SQ_SEEDS", "FUZZ_SECONDS"):
            self.expect("a", RESUME, stage("a"), **{name: "other"})

    def test_nothing_is_recorded_after_a_change_during_the_run(self):
        self.expect("a b", RESUME, stage("a"), "echo 2 >code", "stage setup 1 true", "echo 1 >code", stage("b"))
        self.expect("b", RESUME, stage("a"), stage("b"))

    def test_only_failed_process_jobs_run_again(self):
        def queue(resumes):
            path = CI.parent / "crates/sq-broker/tests/clients"
            return f"stage jobs 1 env PYTHONPATH='{path}' python3 -c 'RESUMES = {resumes}\n{QUEUE}'"

        self.shell("touch target/b")
        self.expect("a b", RESUME, queue(True), code=1)
        self.expect("b", RESUME, queue(True), code=1)
        self.expect("a b", queue(False), code=1)
        self.shell("echo 2 >code")
        self.expect("a b", RESUME, queue(True), code=1)


if __name__ == "__main__":
    unittest.main()
