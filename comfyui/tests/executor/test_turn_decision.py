# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What happens between the start of a prompt's turn and its first node."""

import types
import unittest
import unittest.mock

import comfy.model_management
from scripted import make_gpu

from comfyui.executor.running import RunningPrompt
from comfyui.executor.turn import Turn
from comfyui.prompts.plan import Plan
from comfyui.scheduler.actions import Choice, Decision
from comfyui.scheduler.events import TurnReached
from comfyui.scheduler.gpus import Household
from comfyui.scheduler.queued import Queued


class Waiting(unittest.TestCase):
    def test_cancel_ends_the_wait_for_a_job_and_outlasts_comfyuis_start(self):
        decisions = [Decision(Choice.WAIT, "its job is about to make a step")]

        def cancel_while_waiting(event, max_wait_seconds):
            comfy.model_management.interrupt_current_processing()
            return decisions.pop()

        self.addCleanup(comfy.model_management.interrupt_current_processing, False)
        dispatcher = types.SimpleNamespace(decide=cancel_while_waiting, post=lambda event: [])
        substituter = types.SimpleNamespace(served=types.SimpleNamespace(describe_repetition=lambda find: ""))
        running = RunningPrompt(Queued("", 0, {}, Plan(), {}), None)
        turn = Turn(dispatcher, substituter, None, None, running, types.SimpleNamespace(get_local=None))
        self.assertIsNone(turn._chooser._await_decision(TurnReached()))
        comfy.model_management.interrupt_current_processing(False)  # ComfyUI does this when it begins the prompt.
        with unittest.mock.patch("comfy_execution.progress.add_progress_handler"):
            turn.begin()
        comfy.model_management.throw_exception_if_processing_interrupted()  # Another prompt's node may run here.
        turn.start_handler("first", None, "prompt")
        with self.assertRaises(comfy.model_management.InterruptProcessingException):
            comfy.model_management.throw_exception_if_processing_interrupted()


class RunOn(unittest.TestCase):
    def test_a_known_gpu_is_refused_with_its_reason(self):
        household = Household((make_gpu("attic", absence="it is switched off"), make_gpu("loft")), excluded=("loft",))
        self.assertEqual(household.explain_absence("attic"), "attic is left out, because it is switched off")
        self.assertEqual(household.explain_absence("loft"), "loft is left out, because it has failed a check")
        self.assertIn("cellar is unknown", household.explain_absence("cellar"))
