# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Save a report has hardware, versions, checks and errors, and no secret, prompt or image."""

import dataclasses
import json
import logging
import types
import unittest
from unittest import mock

import case

from comfyui.checks import report, store
from comfyui.checks.report_redaction import redact
from comfyui.checks.workflow_results import Result, Row
from comfyui.cluster import connection
from comfyui.comfy_internals.host import user_settings
from comfyui.errors import Unreachable
from comfyui.executor import state as executor_state
from comfyui.scheduler.gpus import Identity

PROMPT = {
    "1": {
        "inputs": {
            "text": "My aunt on a\nlighthouse, 灯台の猫",
            "more": {"list": ["zebra"]},
            "unet_name": "flux.safetensors",
            "clip": ["2", 0],
        }
    }
}


class Redaction(unittest.TestCase):
    def test_private_parts_are_removed(self):
        parts = (
            "my Aunt on a lighth", "灯台", "zebra", repr("generated\nby a node's wildcard"), "distorch1.eyJhIjoi-x_y",
            "distorch-join-1.abc.defghi", "Bearer abc.defghi", "api_key=abc", "https://me:pw@host/x?sig=1",
            "-----BEGIN PRIVATE KEY-----\nabc\n-----END PRIVATE KEY-----", r"C:\Users\Ann Lee\me.png",
            "/home/ann lee/me.png", r"\\nas\ann\me.png", "192.168.1.7", "2001:db8::17",
            "iVBORw0KGgoAAAANSUhEUgAAAAEAAAAB", "s3cret",
        )  # fmt: skip
        for part in parts:
            self.assertEqual(redact(f"failed: {part} ; retry", [PROMPT], ["s3cret"]), "failed: […] ; retry", part)

    def test_technical_text_stays(self):
        text = (
            "node 2 (DistorchLoadDiffusionModel): "
            "attic/cuda:0 can't load ComfyUI's flux.safetensors at 12:30:01, GET /v1/nodes"
        )
        self.assertEqual(redact(text, [PROMPT]), text)


class Report(case.Connected):
    def setUp(self):
        super().setUp()
        entry, self.token = (0, "id", PROMPT, {"api_key_comfy_org": "hunter2"}), connection.find().token
        error = {"node_type": "KSampler", "exception_type": "/home/ann/pack.Oops", "current_inputs": {"text": "zebra"}}
        own = {
            **error,
            "exception_message": "attic refused zebra",
            "traceback": [f'File "{report.PACK / "errors.py"}"'],
        }
        foreign = {
            **error,
            "exception_message": "generated walrus",
            "traceback": [*own["traceback"], 'File "/home/ann/pack.py"'],
        }
        history = {
            "id": {"prompt": entry, "status": {"messages": [("execution_error", own), ("execution_error", foreign)]}}
        }
        self.queue = types.SimpleNamespace(queue=[], currently_running={0: entry}, history=history)
        rows = [
            Row("attic", text="Every pixel is equal.", frames=[{"filename": "me.png"}]),
            Row("loft", problem="zebra"),
        ]
        self.reporter = report.Reporter(self.queue, [dataclasses.asdict(Result("id", 0, rows=rows))])

    def warn(self, text):
        self.reporter.handle(logging.makeLogRecord({"levelno": logging.WARNING, "msg": text}))

    def test_content(self):
        self.warn(f"cannot encode my aunt with {self.token}")
        pc = Identity("attic", "RTX 3060 GPU-12345678-aaaa-bbbb-cccc-1234567890ab", "580.1", "0.2")
        self.enterContext(
            mock.patch.object(
                store.Store, "list_outcomes", return_value=[store.Outcome(pc, "flux", "r", "automatic", True, 0.01, 0)]
            )
        )
        self.enterContext(
            mock.patch.object(
                user_settings, "read", return_value={"other.key": "hunter2", "distorch.useOtherPCs": True}
            )
        )
        found = self.reporter.describe()
        text = json.dumps(found)
        for wanted in ("cannot encode", "attic refused", "Oops", "RTX 3060", "580.1", "Every pixel", "useOtherPCs"):
            self.assertIn(wanted, text)
        for private in (self.token, "aunt", "zebra", "walrus", "hunter2", "me.png", "/ann", "GPU-1234", "127.0.0.1"):
            self.assertNotIn(private, text)
        self.assertIn("- This PC: ", found["summary"])
        self.assertTrue(found["comfyui"]["node_pack"] and found["cluster"]["pcs"][0]["devices"])

    def test_warnings_are_bounded_and_redacted_after_their_prompt_is_deleted(self):
        for _ in range(report.MAX_ERRORS + 1):
            self.warn("bad zebra")
        self.queue.currently_running, self.queue.history = {}, {}
        self.assertEqual(
            [warning["text"] for warning in self.reporter.describe()["warnings"]], ["bad […]"] * report.MAX_ERRORS
        )

    def test_routes_have_no_key_file_or_word_of_a_prompt(self):
        routes = {"private.safetensors": "attic/GPU-1234", "other.safetensors": "here", "damaged": []}
        stored = {"distorch.route": "attic/GPU-1234", "distorch.modelRoutes": routes}
        times = [{"label": "On attic", "seconds": 3.5, "is_measured": False}]
        shown = {"route": "here", "reason": "attic has failed: bad zebra", "warning": "", "times": times}
        status = executor_state.installation.describe()
        status["route"] = {
            "model": "private.safetensors",
            "next": {**shown, "files": [{"name": "private.safetensors"}]},
        }
        self.enterContext(mock.patch.object(user_settings, "read", return_value=stored))
        self.enterContext(mock.patch.object(executor_state.installation, "describe", return_value=status))
        content = self.reporter.describe()
        self.assertEqual(content["settings"], {"route": "another GPU", "modelRoutes": ["another GPU", "here"]})
        self.assertEqual(content["route"], {**shown, "reason": "attic has failed: bad […]"})

    def test_installed_packs(self):
        classes = {
            name: types.SimpleNamespace(RELATIVE_PYTHON_MODULE=name)
            for name in ("custom_nodes.GGUF", "comfy_extras.flux")
        }
        with mock.patch.dict("sys.modules", nodes=types.SimpleNamespace(NODE_CLASS_MAPPINGS=classes)):
            self.assertEqual(self.reporter.describe()["comfyui"]["installed_packs"], ["GGUF"])

    def test_unreachable_cluster(self):
        with mock.patch.object(self.cluster, "client", side_effect=Unreachable("no answer from 10.0.0.2")):
            self.assertEqual(self.reporter.describe()["cluster"], {"error": "no answer from […]"})
