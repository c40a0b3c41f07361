# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""When a workflow returns to ComfyUI because the other GPUs have made it slower."""

import asyncio
import os
import tempfile
from unittest import mock

from prompts import plan_of, sampler
from scripted import STEPS, Script

from comfyui.executor.running import RunningPrompt
from comfyui.executor.substituter import Substituter
from comfyui.executor.turn import Turn
from comfyui.gain.queues import Queues
from comfyui.scheduler import events


class WholeTimes(Script):
    """A real Turn times the prompts, and the script is its dispatcher."""

    def setUp(self):
        super().setUp()
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder))
        self.queues = Queues(lambda: self.now)

    def time_prompt(self, seconds, is_served=True, is_cold=False, is_success=True, extra_data=()):
        """Runs a prompt's sampler, and returns the notices about returned workflows."""
        item = self.take_prompt(self.prompt(self.now), extra_data=extra_data)
        times = self.queues.begin(item.id, item.prompt, item.outputs)
        times.is_substituted = is_served
        running = RunningPrompt(item, times, gpu="attic" if is_served else "")
        turn = Turn(self, Substituter(), None, None, running, {})
        self.post(events.TurnPlaced(is_delegated=is_served))

        async def load(*_):
            return [], {}, False, False

        async def sample(*_):
            for step in STEPS:
                self.now += seconds / len(STEPS)
                turn.update_handler("sampler", step, len(STEPS))
            return [], {}, False, False

        if is_cold:
            asyncio.run(turn.run_node("model", load, None, {}))
        asyncio.run(turn.run_node("sampler", sample, None, {"model": []}))
        self.post(running.describe_end(is_success, set()))
        self.queues.end(times, is_success, set())
        return self.read_tab()["returned"]

    def test_repeatedly_slower_workflow_returns_until_the_user_retries(self):
        self.warm_up()
        self.time_prompt(4, is_served=False)
        self.assertEqual([self.time_prompt(seconds) for seconds in (8, 8, 4.5, 8, 8)], [[]] * 5)
        self.assertRegex(self.time_prompt(8)[0], r"large\.safetensors itself again.* 8\.0 s instead of 4\.0 s")
        self.start(self.prompts(2))
        self.assertEqual(self.list_started(), [])
        self.assertIn("made this workflow slower", self.read_tab()["note"])
        self.assertFalse(self.state.switch.has_returned(plan_of(self.prompt(1, sampler=sampler(steps=40)))))
        self.report(events.RetryRequested())
        self.assertEqual((self.list_started(), self.read_tab()["returned"]), (["1"], []))

    def test_only_warm_prompts_that_the_switch_has_moved_count_as_slow(self):
        self.assertEqual([self.time_prompt(60) for _ in range(4)], [[]] * 4, "there is no baseline")
        self.time_prompt(4, is_served=False)
        run_on = {"distorch_run_on": "attic"}
        for options in ({"is_cold": True}, {"is_success": False}, {"is_served": False}, {"extra_data": run_on}):
            self.assertEqual([self.time_prompt(60, **options) for _ in range(4)], [[]] * 4, options)
