# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Runs ComfyUI's own tests/execution against the endpoint: `make test-comfyui-execution COMFYUI_DIR=DIR`.

Wherever those tests start a ComfyUI, they get the endpoint with two such ComfyUIs as its workers.
Further arguments go to pytest.
"""

import argparse
import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from comparison.differences import require_documented
from comparison.rig import start_farm
from processes import free_port

IGNORED_FILES = {
    "test_jobs.py": "sends no request",
    "test_preview_method.py": "needs a running server with an SDXL checkpoint",
    "test_exr_previews.py": require_documented("assets"),
}
# These tests repeat a prompt and expect cached nodes. They get only one worker, and must then pass.
CACHE_TESTS = re.compile("cach|is_changed|test_force_output_rerun")


class ExpectedFailure(NamedTuple):
    """Tests that fail because of an intended difference. test and error are regular expressions."""

    difference: str
    test: str
    error: str
    phase: str = "call"


EXPECTED_FAILURES = [
    ExpectedFailure(
        "late-validation",
        r"test_async_validate_inputs|test_async_validation_error|test_validation_error_(edge1.*StubInt|.*-True])",
        "'exception_type': '(custom_validation_failed|return_type_mismatch)'",
    ),
    ExpectedFailure("counters", "test_output_node_rewrites_its_file", "is_file"),
    ExpectedFailure("assets", "TestExecution", "Asset health check failure", phase="teardown"),
]


class FarmProcess:
    """Stands for the subprocess.Popen of one ComfyUI."""

    def __init__(self, options: argparse.Namespace, arguments: list[str], workers: int) -> None:
        parser = argparse.ArgumentParser(allow_abbrev=False)
        parser.add_argument("--port", type=int, required=True)
        for flag in ("--listen", "--database-url"):  # Each worker has its own.
            parser.add_argument(flag)
        own, flags = parser.parse_known_args(arguments)
        self.returncode: int | None = None
        with contextlib.ExitStack() as stack:
            self.farm = start_farm(stack, options.comfyui, options.distorch, workers, flags=flags, port=own.port)
            self.stack = stack.pop_all()

    def kill(self) -> None:
        self.stack.close()
        self.returncode = 0

    terminate = kill

    def poll(self) -> int | None:
        return self.returncode

    def wait(self, timeout: float | None = None) -> int | None:
        return self.returncode


class Plugin:
    """A pytest plugin that replaces the tests' servers, and accepts only the expected failures."""

    def __init__(self, options: argparse.Namespace, stack: contextlib.ExitStack) -> None:
        self.options, self.stack = options, stack
        self.workers = 2  # of the next farm
        self.process: FarmProcess | None = None

    def pytest_collection_modifyitems(self, items: list[pytest.Function]) -> None:
        # Libraries subclass Popen when they are imported, so it is replaced only after the collection.
        popen = subprocess.Popen

        def start(command: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(command, list) or command[1:2] != ["main.py"] or "--base-directory" in command:
                return popen(command, *args, **kwargs)
            self.process = FarmProcess(self.options, command[2:], self.workers)
            self.stack.callback(self.process.kill)
            return self.process

        self.stack.enter_context(pytest.MonkeyPatch.context()).setattr(subprocess, "Popen", start)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Generator[None, None, None]:
        if not CACHE_TESTS.search(item.nodeid):
            return (yield)
        require_documented("caches")
        with contextlib.ExitStack() as stack:
            if self.process and self.process.poll() is None:  # The test shares its server with others.
                self.process.farm.remove_worker(1)
                stack.callback(self.process.farm.add_worker, 1)
            stack.enter_context(pytest.MonkeyPatch.context()).setattr(self, "workers", 1)
            return (yield)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self, item: pytest.Item, call: pytest.CallInfo[None]) -> Any:
        report = yield
        for expected in EXPECTED_FAILURES:
            if expected.phase != call.when or not re.search(expected.test, item.nodeid):
                continue
            if call.excinfo and re.search(expected.error, str(call.excinfo.value)):
                report.outcome, report.wasxfail = "skipped", require_documented(expected.difference)
            elif report.passed and call.when == "call":
                report.outcome, report.longrepr = "failed", f"the test passes: remove it from {expected}"
        return report


def main() -> int:
    """Returns pytest's exit code."""
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--comfyui", type=lambda path: Path(path).resolve(), required=True)
    parser.add_argument("--distorch", type=lambda path: Path(path).resolve(), required=True)
    options, more = parser.parse_known_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        os.chdir(options.comfyui)
        arguments = ["tests/execution", *(f"--ignore=tests/execution/{name}" for name in IGNORED_FILES)]
        arguments += [f"--output_dir={folder}/output", f"--port={free_port()}", "--skip-timing-checks"]
        arguments += ["-p", "no:cacheprovider", f"--basetemp={folder}/pytest", "--capture=fd", "--tb=short", "-v"]
        return pytest.main([*arguments, *more], [Plugin(options, stack)])


if __name__ == "__main__":
    sys.exit(main())
