# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The second PC's errors, copies and demo model, on a real cluster. Only b has PyTorch, and only a has the files."""

import os
import pathlib
import sys
import time
import unittest
from unittest import mock

import test_cluster
import torch
from case import HANG_SECONDS

from comfyui.cluster.cluster import DEMO, Cluster
from comfyui.cluster.endpoint import agent_errors, faults
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ORIGINAL
from comfyui.nodes import nodes
from comfyui.split_model.forwards import runs
from endpoint.test_namesakes import TwoPCs

# Starts the agent's worker, which runs the file `fault` before each of its commands.
PYTHON = """#!{python}
import os, sys
HOOK = '''
def do_with_fault(self, session, cmd, do=m.Worker.do):
    if os.path.exists({fault!r}):
        exec(open({fault!r}).read())
    do(self, session, cmd)
m.Worker.do = do_with_fault
m.main('''
os.execv({python!r}, [{python!r}, *(argument.replace("\\nm.main(", HOOK) for argument in sys.argv[1:])])
"""


class Household(TwoPCs):
    def run(self, name, *args):
        self.fault = pathlib.Path(self.dir, "fault")
        python = pathlib.Path(self.dir, "python")
        python.write_text(PYTHON.format(python=sys.executable, fault=str(self.fault)))
        python.chmod(0o700)
        settings = {"DISTORCH_AGENT_ENGINE": "torch", "DISTORCH_AGENT_TORCH_PYTHON": str(python)} if name == "b" else {}
        with mock.patch.dict(os.environ, settings):
            return super().run(name, *args)


class SecondPC(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.pcs = Household()
        cls.addClassCleanup(cls.pcs.close)

    def setUp(self):
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_CONNECTION=self.pcs.line))
        self.enterContext(mock.patch.object(endpoint_state, "cluster", Cluster()))
        self.client = endpoint_state.cluster.client()
        self.addCleanup(self.client.close)
        self.addCleanup(self.remove_deployments)
        self.addCleanup(self.pcs.fault.unlink, missing_ok=True)

    def remove_deployments(self):
        for deployment in self.client.get("/v1/deployments")["deployments"]:
            self.client.call("DELETE", f"/v1/deployments/{deployment['name']}")

    def sample(self, model=DEMO, excludes="a"):
        (loaded,) = nodes.LoadDiffusionModel().load(model, "f32", 0.0, "", excludes=excludes)
        return test_cluster.sample(loaded, torch.zeros(1, 16, 8, 8), steps=2)

    def find_fault(self, script):
        self.pcs.fault.write_text(script)
        with self.assertRaises(RuntimeError) as raised:
            self.sample()
        self.assertFalse(faults.is_outage(getattr(raised.exception, ORIGINAL)), raised.exception)
        return faults.find_fault(raised.exception)

    def list_models(self):
        return [(model["state_text"], model["text"]) for model in self.client.get("/v1/summary")["models"]]

    def list_errors(self, text):
        entries = agent_errors.list_agent_errors(self.client, HANG_SECONDS)
        self.assertNotIn(self.client.connection.token, str(entries))
        return [entry for entry in entries if entry["node"] == "b" and text in entry["text"]]

    def wait_until(self, is_done):
        end = time.monotonic() + HANG_SECONDS
        while not is_done():
            self.assertLess(time.monotonic(), end)
            time.sleep(0.05)

    def test_the_demo_runs_on_each_pc(self):
        self.sample(excludes="b")
        self.sample(excludes="a")
        self.assertEqual(sorted(self.list_models()), [("Ready", f"Diffusion model on {pc}") for pc in "ab"])
        self.assertNotIn(DEMO, self.pcs.tell("models", "copies"))

    def test_a_kernel_error(self):
        fault = self.find_fault("if cmd['op'] == 'run': raise NotImplementedError('no such kernel')")
        self.assertEqual((fault.summary, fault.code), ("b failed while computing", "unavailable"))
        self.assertTrue(fault.detail.endswith("NotImplementedError: no such kernel"), fault.detail)
        (failed,) = self.list_errors("forward failed; error: " + fault.detail)
        self.assertEqual(failed["count"], 3)  # the coordinator's attempts
        self.assertTrue(
            any("do_with_fault" in entry.get("traceback", "") for entry in self.list_errors("no such kernel"))
        )

    def test_out_of_memory(self):
        with mock.patch.object(runs, "PATIENCE_SECONDS", 0):
            fault = self.find_fault("if cmd['op'] == 'run': raise torch.cuda.OutOfMemoryError('CUDA out of memory')")
        self.assertEqual(fault.summary, "b ran out of memory while computing")

    def test_a_failed_load(self):
        fault = self.find_fault("raise OSError('the driver has failed')")
        self.assertEqual((fault.summary, fault.code), ("b could not load the model", "conflict"))
        self.assertIn("OSError: the driver has failed", fault.detail)
        self.assertNotIn("tests-", fault.detail)  # the deployment's name
        self.assertNotIn("Does not fit", str(self.list_models()))

    def test_worker_that_crashes(self):
        with mock.patch.object(runs, "PATIENCE_SECONDS", 0):
            fault = self.find_fault("if cmd['op'] == 'run': print('Segmentation fault', flush=True); os._exit(139)")
        self.assertEqual(fault.summary, "b cannot use its GPU")
        self.assertIn("Segmentation fault", fault.detail)
        self.assertIn("Segmentation fault", self.list_errors("torch worker lost")[0]["traceback"])
        self.pcs.fault.unlink()
        self.wait_until(lambda: "lost" not in str(self.client.get("/v1/nodes")))
