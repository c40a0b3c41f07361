# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The failures and records in Save a report keep their causes, and quote no prompt and no private path."""

import json
import logging
import types
from unittest import mock

from prompts import node
from scripted import SECOND_GPU, Script, node_error

from comfyui.checks import report, report_history
from comfyui.checks.automatic import Checker
from comfyui.checks.report_redaction import redact
from comfyui.executor.driver.effects import Effects
from comfyui.scheduler import actions, events
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.retries import failures
from comfyui.workers.hardware.memory import Budget
from comfyui.workers.processes.children import Children

TRACEBACK = """
  File "/home/ann/ComfyUI/main.py", line 5, in start_comfyui
  File "C:\\Users\\Ann Lee\\ComfyUI\\comfy\\samplers.py", line 6, in sample
  File "/home/ann/venv/lib/python3.12/site-packages/torch/cuda/__init__.py", line 7 in _lazy_init
"""
FRAMES = ("main.py:5 in start_comfyui", "comfy/samplers.py:6 in sample", "torch/cuda/__init__.py:7 in _lazy_init")


class History(Script):
    def setUp(self):
        super().setUp()
        self.household = Household((SECOND_GPU,))
        self.configure(shares_images=False)
        self.tick()

    def prompt(self, seed):
        return super().prompt(seed, text=node("CLIPTextEncode", clip=["clip", 0], text="this was an idle zebra"))

    def read_report(self):
        described = [report_history.describe_failure(entry, redact) for entry in self.state.failures.recent]
        records = [report_history.describe_record(record, redact) for record in self.state.records.recent]
        return json.dumps([described, records])

    def test_it_has_the_error_and_output_of_a_start(self):
        error = "TypeError: missing 'asset_manager'"
        child = types.SimpleNamespace(output=["Total VRAM 12288 MB", "reading /home/ann/secret.yaml"])
        message = {"type": "failed", "stage": "start", "error": error, "traceback": TRACEBACK}
        Children(self.post, {}, Budget(), Checker())._receive(self.child, child, message, b"")
        for wanted in ("cannot start", error, "Total VRAM", *FRAMES):
            self.assertIn(wanted, self.read_report())
        self.assertNotIn("ann", self.read_report().replace("cannot", "").lower())

    def test_it_has_no_text_of_a_prompt(self):
        self.make_ready()
        fields = {"stage": "node", "summary": "node 6 (KSampler) failed", "traceback": TRACEBACK}
        for error, is_private in (("RuntimeError: CUDA error near zebra", False), ("ValueError: new walrus", True)):
            self.fail_queues(failures.parse_failure({**fields, "error": error, "is_private": is_private}), 1)
            self.report(events.RetryRequested())
        self.post(events.ChildExited(self.child, -11, ("the prompt is zebra", TRACEBACK)))
        for wanted in ("CUDA error near", "ValueError", "exit code -11", FRAMES[1]):
            self.assertIn(wanted, self.read_report())
        self.assertNotRegex(self.read_report(), "zebra|walrus")

    def test_it_keeps_the_fixed_words_of_a_reason(self):
        self.household = Household()
        self.configure()
        self.tick()
        self.begin(self.prompt(0))
        self.end()
        reason = self.state.records.recent[-1].reason
        self.assertRegex(reason, "GPU|idle")
        self.assertIn(reason, self.read_report())

    def list_warnings(self, prompt_text):
        """Has the driver log the core's lines during a prompt. Returns them as the report has them."""
        entry = (0, "id", {"1": node("CLIPTextEncode", text=prompt_text)})
        reporter = report.Reporter(types.SimpleNamespace(queue=[], currently_running={0: entry}, history={}), [])
        with self.assertLogs("distorch", logging.INFO) as logs:
            for action in self.list_actions(actions.Log):
                Effects(self.post, None, None, None, None, Checker())._carry_out(action)
        for record in logs.records:
            reporter.handle(record)
        with mock.patch.object(report, "_describe_cluster"):
            return [warning["text"] for warning in reporter.describe()["warnings"]]

    def test_warning_about_a_child_is_not_redacted_word_by_word(self):
        """Its text is fixed, so its gaps would disclose the prompt's words."""
        self.report(events.ChildExited(self.child, 1))
        (warning,) = self.list_warnings("a process of samples, which crashes")
        self.assertIn("the child process crashes at its start: exit code 1", warning)

    def test_failed_job_is_listed_without_the_error_of_its_node(self):
        self.start(self.prompts(1))
        self.end_job(node_error("node 3 (Styler) failed: walrus"))
        (warning,) = self.list_warnings("zebra")
        self.assertRegex(warning, r"on attic, because node 3 \(Styler\) failed$")

    def test_frames_have_no_folders_and_are_bounded(self):
        self.assertEqual(failures.list_frames(TRACEBACK), FRAMES)
        self.assertEqual(len(failures.list_frames(TRACEBACK * 100)), failures.MAX_FRAMES)
