# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks that the tests notice deliberate faults in sampling ahead: python comfyui/tests/mutations.py [NAME ...]

Each fault is a text replacement in a temporary copy of the pack, and names the test that must then fail.
It needs the Python and the DISTORCH_BIN of run.py. Each fault takes under a minute.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

PACK = pathlib.Path(__file__).resolve().parents[1]
HANG_SECONDS = "30"  # Many faults make a test wait for something that never happens.
SERVED = "test_queue.Queue.test_the_other_pc_samples_the_waiting_prompts"
WRONG_JOBS = "test_queue_faults.WrongJobs"
LOST_JOBS = "test_queue_faults.LostJobs"


class Fault(NamedTuple):
    file: str  # in the folder lookahead
    old: str  # occurs once in that file
    new: str
    test: str

    def apply(self, source):
        if source.count(self.old) != 1:
            raise ValueError(f"lookahead/{self.file} has not exactly one {self.old!r}: update {__file__}")
        return source.replace(self.old, self.new)


FAULTS = {
    "misspelt-setting": Fault("settings.py", '"distorch.useOtherPCs"', '"distorch.useOtherPcs"', SERVED),
    "crashing-child": Fault("worker.py", 'self._job: Message = {"id": 0}', "self._job: Message = {}", SERVED),
    "unprepared-turn": Fault("hooks.py", "turn.prepare(must_stay=not has_current_files)", "prompt", SERVED),
    "no-replay": Fault("turn.py", "forward_cache.handler = replay", "forward_cache.handler = None", SERVED),
    "replaced-model": Fault(
        "turn.py",
        "return job if revisions == job.revisions else None",
        "return job",
        f"{WRONG_JOBS}.test_the_answers_of_a_replaced_model_are_not_used",
    ),
    "no-fallback": Fault(
        "turn.py", "if self._fallback is None:", "if True:", f"{LOST_JOBS}.test_a_pc_is_lost_during_a_replay"
    ),
    "cached-exclusion": Fault(
        "hooks.py",
        "self._evict_excluded(executor)",
        "pass",
        f"{WRONG_JOBS}.test_an_excluded_pcs_results_leave_the_cache",
    ),
    "rewritten-prompt": Fault("user_prompt.py", "yield prompt.original", "yield prompt", SERVED),
}


def run_with_fault(fault):
    """Returns the output of the fault's test, in a copy of the pack that has the fault."""
    with tempfile.TemporaryDirectory(prefix="distorch-fault-") as folder:
        root = pathlib.Path(folder)
        shutil.copytree(PACK, root / PACK.name, ignore=shutil.ignore_patterns("example_workflows", "__pycache__"))
        (root / "demo").symlink_to(PACK.parent / "demo")
        path = root / PACK.name / "lookahead" / fault.file
        path.write_text(fault.apply(path.read_text(encoding="utf-8")), encoding="utf-8")
        defaults = {"DISTORCH_BIN": str(PACK.parent / "bin" / "distorch"), "DISTORCH_TEST_HANG_SECONDS": HANG_SECONDS}
        command = [sys.executable, root / PACK.name / "tests" / "run.py", fault.test]
        ended = subprocess.run(command, env={**defaults, **os.environ}, capture_output=True, text=True, check=False)
        return ended.stderr


def main(names):
    if unknown := sorted(set(names) - FAULTS.keys()):
        raise SystemExit(f"there is no fault {unknown[0]}: choose from {', '.join(FAULTS)}")
    missed = 0
    for name in names or FAULTS:
        output = run_with_fault(FAULTS[name])
        is_caught = re.search(r"^(FAIL|ERROR): test_", output, re.MULTILINE) is not None
        causes = re.findall(r"^\w*Error: .*", output, re.MULTILINE)  # shows whether it failed for the right reason
        print(f"{'caught' if is_caught else 'MISSED'}  {name:20}{causes[0][:140] if causes else ''}", flush=True)
        missed += not is_caught
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
