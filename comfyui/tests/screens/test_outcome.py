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

from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.gain import keys, timing
from comfyui.nodes import nodes
from comfyui.split_model.forwards import outcome

BOTH = [{"node_name": "attic", "share": 0.37}, {"node_name": "den", "share": 0.63}]
DEN = [{"node_name": "den", "share": 1.0}]


def answer(shares: list[dict[str, Any]], forward: float | None, epoch: int = 1) -> dict[str, str]:
    """Returns the metadata of an answer whose plan has this speedup over den for one forward, and 2 for a pair.
    A speedup of 0 means that the model fits on no single PC, and None that an older coordinator made the plan.
    """
    speedup = None if forward is None else {"fits": forward > 0, "node_name": "den", "forward": forward, "pair": 2}
    return {"shares": json.dumps(shares), "epoch": str(epoch), "speedup": json.dumps(speedup)}


def beside_comfyui(shares: list[dict[str, Any]], alone: float, **more: str) -> dict[str, str]:
    """Returns the metadata of a plan that takes 1 s for one forward or a pair. ComfyUI on den takes alone seconds."""
    forecasts = {"forecast": json.dumps({"step_s": 1, "pair_s": 1}), "comfyui": json.dumps({"den": alone, "attic": 9})}
    return {**answer(shares, 3), **forecasts, "class": "ada", "pipeline": "0", **more}


class Line(unittest.TestCase):
    def line(self, answers: list[dict[str, str]], local: tuple[str, ...] = ()) -> str:
        run = outcome.Outcome()
        for metadata in answers:
            run.record(metadata)
        with mock.patch.object(endpoint_state.machine, "nodes", local):
            return run.describe()

    def test_the_ratio_is_measured_whatever_the_forecast(self) -> None:
        for alone, expected in (
            (None, "5 s"),
            (2.0, "5 s, 2.5 times as long as ComfyUI alone"),
            (5.2, "5 s, no faster than ComfyUI alone"),
            (7.5, "5 s, 1.5 times as fast as ComfyUI alone"),
        ):
            run = outcome.Outcome(iter([0.0, 5.0, 5.0]).__next__)
            run.record(beside_comfyui(BOTH, 1.3), seconds=1.0)  # after a wait of 4 s
            with mock.patch.object(outcome.timing, "record_sampling", return_value=alone) as record:
                run.finish("there", {}, 1)
            record.assert_called_once_with({"den": 0.63, "attic": 0.37})
            self.assertEqual(run.describe(), f"den 63 %, attic 37 %; {expected}")

    def test_a_job_shows_the_other_pcs_time_and_only_at_its_turn_a_ratio(self) -> None:
        for is_early, duration in ((True, "6 s"), (False, "6 s, 2.0 times as fast as ComfyUI alone")):
            run = outcome.Outcome(iter([20.0, 20.1, 20.1]).__next__)
            run.note_job("sampled on den", 6.0, is_early)
            run.record(answer(DEN, 1), seconds=6.0)
            with mock.patch.object(outcome.timing, "record_sampling", return_value=12.0):
                run.finish("there", {}, 1)
            self.assertEqual(run.describe(), f"den 100 %; {duration}; sampled on den")

    def test_a_split_model_on_one_gpu_names_its_place(self) -> None:
        prompt = timing.PromptTime({"sampler": mock.Mock()}, mock.Mock(), lambda: 0.0)
        prompt.place = "sampled on den, which rounds differently"
        with prompt.timing("sampler", {}, uses_model=True, is_precomputed=False), outcome.collecting() as collected:
            run = outcome.Outcome(iter([0.0, 6.0, 6.0]).__next__)
            run.record(answer(DEN, 1), seconds=6.0)
            run.finish("there", {}, 1)
        self.assertEqual(run.describe(), "den 100 %; 6 s; sampled on den, which rounds differently")
        self.assertEqual(collected, [run])

    def test_the_sentence_names_only_the_gpus_that_answered(self) -> None:
        for names, expected in (
            (["attic"], "Made on attic in 12 s"),
            (["den", "loft", "attic"], "Made on this GPU, attic and loft in 12 s"),
            (["den", "den/cuda:1"], "Made on this GPU and den/cuda:1 in 12 s"),
            (["a", "b", "c", "d"], "Made on 4 GPUs in 12 s"),
            ([], ""),
        ):
            run = outcome.Outcome(iter([0.0, 12.0, 12.0]).__next__)
            run.record(answer([{"node_name": node, "share": 0.5} for node in names], 1), seconds=1.0)
            with mock.patch.object(outcome.endpoint_state.machine, "nodes", ("den",)):
                run.finish("there", {}, 1)
                with mock.patch.object(outcome.late, "show") as show:
                    run.show()
            self.assertEqual("".join(call.args[0] for call in show.call_args_list), expected)

    def test_a_forecast_is_labelled(self) -> None:
        self.assertEqual(
            self.line([beside_comfyui(BOTH, 0)], ("den",)),
            "den 63 %, attic 37 %; expected to be too large for ComfyUI alone",
        )

    def test_this_machine_computed_everything(self) -> None:
        self.assertEqual(self.line([beside_comfyui(DEN, 0.1)], ("den",)), "den 100 %; this machine computed everything")

    def test_replicas_are_named_with_classes_that_differ(self) -> None:
        attic = [{"node_name": "attic", "share": 1.0}]
        first = beside_comfyui(DEN, 1)
        equal, other = (beside_comfyui(attic, 1, pipeline="1", replica_class=c) for c in ("ada", "ampere"))
        for answers, expected in (
            ([other], "attic 100 %; on a replica"),
            ([first, other], "den 50 %, attic 50 %; numerics class ada on den, ampere on attic"),
            ([first, equal], "den 50 %, attic 50 %; on 2 replicas"),
        ):
            self.assertEqual(self.line(answers, ("den",)), expected)

    def test_wording(self) -> None:
        older = {"timing": json.dumps({"stages": [{"node_name": "den"}, {"node_name": "attic"}]})}
        failover = [answer(BOTH, 1.5), answer(DEN, 1, epoch=2), answer(DEN, 1, epoch=2)]
        for answers, expected in (
            ([answer(BOTH, 1.5)], "den 63 %, attic 37 %"),
            ([answer(BOTH, 0)], "den 63 %, attic 37 %; expected to be too large for one PC"),
            ([answer(BOTH, None)], "den 63 %, attic 37 %"),
            (failover, "den 88 %, attic 12 %; the plan changed during the run"),
            ([older], "den, attic"),
            ([{"shares": "[1]", "speedup": "{"}], ""),
        ):
            with self.subTest(expected):
                self.assertEqual(self.line(answers), expected)


class Sampling(case.Connected):
    def setUp(self) -> None:
        super().setUp()
        self.shown: list[str] = []
        page = types.SimpleNamespace(last_node_id="7", send_progress_text=lambda text, _: self.shown.append(text))
        for patch in (
            mock.patch.object(server, "PromptServer", types.SimpleNamespace(instance=page), create=True),
            mock.patch("comfyui.cluster.late.LONG_SECONDS", 600),
        ):
            patch.start()
            self.addCleanup(patch.stop)
        self.server.told = answer(BOTH, 1.1)

    def test_the_line_is_shown_and_logged(self) -> None:
        model = self.load()
        for cfg in (1.0, 3.0):
            self.shown.clear()
            with self.assertLogs("distorch", "INFO") as logs:
                self.sample(model, cfg)
            line = self.shown[-1]
            self.assertRegex(line, r"^Made on attic and den in [\d.]+ m?s$")
            self.assertEqual(self.shown, [" ", line])
            self.assertIn(f"INFO:distorch:distorch: den 63 %, attic 37 %; {line.partition(' in ')[2]}", logs.output)

    def test_notices_stay_above_the_line(self) -> None:
        self.server.told["delay"] = "node c lost"
        with self.assertLogs(level="WARNING"):
            self.sample(self.load())
        self.assertRegex(self.shown[-1], r"^step 1 took longer: node c lost\nMade on attic and den in")

    def test_a_failed_run_clears_the_previous_line(self) -> None:
        model = self.load()
        self.sample(model)
        self.server.fault = lambda handler, _: handler.fail(400, "bad_request", "too large")
        with self.refused("too large"):
            self.sample(model)
        self.assertEqual(self.shown[-1], " ")

    def test_status_lists_the_machines_of_a_deployment(self) -> None:
        gpu0, gpu1 = {"device": "cuda:0"}, {"device": "cuda:1"}
        plan = [
            {"node": "den", **gpu0, "ranks": [gpu0, gpu1]},
            {"node": "den", **gpu0, "members": [{"node": "den", **gpu0}, {"node": "attic", **gpu0}]},
        ]
        with mock.patch.object(self.server, "deployment", lambda name: {"name": name, "state": "ready", "plan": plan}):
            self.assertIn("  there: ready\n    on den (cuda:0, cuda:1), attic (cuda:0)", nodes.status_text())


class RunningNode(unittest.TestCase):
    def test_it_knows_the_gpus_that_have_answered(self):
        times = timing.PromptTime({"sampler": mock.Mock(keys.Work)}, None, float)
        with times.timing("sampler", {}, uses_model=True, is_precomputed=False):
            outcome.Outcome().record({"shares": '[{"node_name": "attic", "share": 1.0}]'})
        self.assertEqual((times.describe_run("sampler").gpus, times.describe_run("other").gpus), (("attic",), ()))

    def test_it_knows_the_shares_only_if_the_result_depends_on_them(self):
        members = '[{"node_name": "attic", "device": "cuda:0", "share": 0.75, "heads": 0.5}]'
        for numerics_class, expected in (("torch/bf16", ""), ("torch/bf16/tokens2+lora", "attic/cuda:0 0.7500 0.5000")):
            times = timing.PromptTime({"sampler": mock.Mock(keys.Work)}, None, float)
            with times.timing("sampler", {}, uses_model=True, is_precomputed=False):
                outcome.Outcome().record({"members": members, "class": numerics_class})
            self.assertEqual(times.describe_run("sampler").shares, expected)
