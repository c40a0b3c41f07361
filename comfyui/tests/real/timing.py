# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Estimates the duration of a run, and reports the time of each check."""

import collections
import math
import signal
import time
import unittest
from collections.abc import Callable
from typing import Any

START_SECONDS = 30  # for the common cluster and ComfyUI


def describe_estimate(seconds: float) -> str:
    minutes = math.ceil((START_SECONDS + seconds) / 60)
    return f"about {minutes} minute{'s' * (minutes > 1)} on one idle core"


class TimedResult(unittest.TextTestResult):
    """Prints each check's time and failures at once, so that a run that is stopped early still shows them.

    A check's time includes the set-up of its class. recover is called after each check that failed.
    """

    def __init__(self, *args: Any, recover: Callable[[], None], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.seconds: dict[str, float] = collections.defaultdict(float)  # by class
        self.passed = 0
        self._recover, self._since = recover, time.monotonic()
        self._printed: set[int] = set()
        signal.signal(signal.SIGTERM, self._terminate)

    def _terminate(self, number: int, _: object) -> None:
        """Ends the run. unittest would take SystemExit for the failure of one check, and start the next."""
        self.stop()
        raise SystemExit(128 + number)

    def addSuccess(self, test: unittest.TestCase) -> None:  # noqa: N802
        super().addSuccess(test)
        self.passed += 1

    def startTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        self.printErrors()  # of a class's set-up or tear-down
        super().startTest(test)

    def stopTest(self, test: unittest.TestCase) -> None:  # noqa: N802
        super().stopTest(test)
        now = time.monotonic()
        self.seconds[type(test).__name__] += now - self._since
        print(f"  {now - self._since:.1f} s", flush=True)
        self._since = now
        if self._list_new_problems():
            self.printErrors()
            if not self.shouldStop:
                self._recover()

    def printErrors(self) -> None:  # noqa: N802
        problems = self._list_new_problems()
        self._printed.update(map(id, problems))
        self.printErrorList("FAIL", problems)

    def describe_times(self) -> str:
        return "\n".join(f"{seconds:6.0f} s  {name}" for name, seconds in self.seconds.items())

    def _list_new_problems(self) -> list[Any]:
        return [problem for problem in self.errors + self.failures if id(problem) not in self._printed]
