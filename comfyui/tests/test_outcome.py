# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Each sampling ends with one line that names the PCs and the gain."""

from __future__ import annotations

import json
import types
import unittest
from typing import Any
from unittest import mock

import case
import server

from comfyui import nodes, outcome

BOTH = [{"node_name": "attic", "share": 0.37}, {"node_name": "den", "share": 0.63}]
DEN = [{"node_name": "den", "share": 1.0}]


def den_alone(seconds: float) -> dict[str, Any]:
    return {"fits": True, "name": "den", "step_seconds": seconds}


def answer(shares: list[dict[str, Any]], epoch: int = 1) -> dict[str, str]:
    """Returns the metadata of an answer whose plan takes 1 s for a forward and 1.25 s for two."""
    return {"shares": json.dumps(shares), "epoch": str(epoch), "forecast": json.dumps({"step_s": 1, "pair_s": 1.25})}


class Line(unittest.TestCase):
    def test_wording(self) -> None:
        older = {"timing": json.dumps({"stages": [{"node_name": "den"}, {"node_name": "attic"}]})}
        attic = [{"node_name": "attic", "share": 1.0}]
        cases: list[tuple[list[dict[str, str]], dict[str, Any] | None, str]] = [
            ([answer(BOTH)], den_alone(1.5), "den 63 %, attic 37 %; 1.5 times as fast as den alone (forecast)"),
            ([answer(BOTH)], den_alone(1.04), "den 63 %, attic 37 %; no faster than den alone (forecast)"),
            ([answer(BOTH)], den_alone(0.5), "den 63 %, attic 37 %; takes 2.0 times as long as den alone (forecast)"),
            ([answer(BOTH)], {"fits": False}, "den 63 %, attic 37 %; the model does not fit on one PC"),
            ([answer(BOTH)], None, "den 63 %, attic 37 %"),
            ([answer(DEN)], den_alone(1), "den 100 %; no gain from other PCs"),
            ([answer(attic)], den_alone(0.25), "attic 100 %; takes 4.0 times as long as den alone (forecast)"),
            (
                [answer(BOTH), answer(DEN, 2), answer(DEN, 2)],
                den_alone(1.5),
                "den 88 %, attic 12 %; the plan changed during the run",
            ),
            ([older], None, "den, attic"),
            ([{"shares": "[1]", "forecast": "{"}], den_alone(1), ""),
        ]
        for answers, baseline, expected in cases:
            with self.subTest(expected):
                run = outcome.Outcome()
                for metadata in answers:
                    run.record(metadata)
                self.assertEqual(run.describe(baseline), expected)


class Sampling(case.Connected):
    def setUp(self) -> None:
        super().setUp()
        self.shown: list[str] = []
        page = types.SimpleNamespace(last_node_id="7", send_progress_text=lambda text, _: self.shown.append(text))
        for patch in (
            mock.patch.object(server, "PromptServer", types.SimpleNamespace(instance=page), create=True),
            mock.patch.object(outcome, "WAIT_SECONDS", 60),
            mock.patch("comfyui.late.LONG_SECONDS", 600),
        ):
            patch.start()
            self.addCleanup(patch.stop)
        self.server.told = answer(BOTH)
        self.server.plan = {"feasible": True, "report": {"single_host": den_alone(2.5)}}

    def test_the_line_is_shown_and_logged(self) -> None:
        model = self.load()
        for cfg, gain in ((1.0, "2.5"), (3.0, "2.0"), (3.0, "2.0")):
            self.shown.clear()
            with self.assertLogs("distorch", "INFO") as logs:
                self.sample(model, cfg)
            line = f"den 63 %, attic 37 %; {gain} times as fast as den alone (forecast)"
            self.assertEqual(self.shown, [" ", line])
            self.assertIn(f"INFO:distorch:distorch: {line}", logs.output)
        self.assertEqual(self.server.requests.count(("POST", "/v1/plan")), 2, "one request for each kind of step")

    def test_notices_stay_above_the_line(self) -> None:
        self.server.told["delay"] = "node c lost"
        with self.assertLogs(level="WARNING"):
            self.sample(self.load())
        self.assertRegex(self.shown[-1], r"^step 1 took longer: node c lost\nden 63 %")

    def test_a_failed_run_clears_the_previous_line(self) -> None:
        model = self.load()
        self.sample(model)
        self.server.fault = lambda handler, _: handler.fail(400, "bad_request", "too large")
        with self.refused("too large"):
            self.sample(model)
        self.assertEqual(self.shown[-1], " ")

    def test_a_failed_baseline_leaves_the_gain_out_and_is_repeated(self) -> None:
        model = self.load()
        self.server.plan, working = ["not a plan"], self.server.plan
        self.sample(model)
        self.assertEqual(self.shown[-1], "den 63 %, attic 37 %")
        self.server.plan = working
        self.sample(model)
        self.assertIn("2.5 times as fast", self.shown[-1])

    def test_status_lists_the_machines_of_a_deployment(self) -> None:
        gpu0, gpu1 = {"device": "cuda:0"}, {"device": "cuda:1"}
        plan = [
            {"node": "den", **gpu0, "ranks": [gpu0, gpu1]},
            {"node": "den", **gpu0, "members": [{"node": "den", **gpu0}, {"node": "attic", **gpu0}]},
        ]
        with mock.patch.object(self.server, "deployment", lambda name: {"name": name, "state": "ready", "plan": plan}):
            self.assertIn("  there: ready\n    on den (cuda:0, cuda:1), attic (cuda:0)", nodes.status_text())
