# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Baselines of ComfyUI alone, and the ratios of images and queues, with an injected clock."""

from __future__ import annotations

import os
import pathlib
import tempfile
import types
import unittest
from collections.abc import Sequence
from typing import Any
from unittest import mock

import torch
from prompts import node, sampler, unchanged

from comfyui.gain import baselines, keys, queues, timing, wording

ATTIC = {"attic": 1.0}


class Gain(unittest.TestCase):
    def setUp(self) -> None:
        folder = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.dict(os.environ, DISTORCH_TEST_USER=folder, DISTORCH_CONNECTION="line"))
        self.now, self.file = 0.0, pathlib.Path(folder, baselines.FILE.name)
        self.restart()

    def restart(self) -> None:
        self.queues = queues.Queues(lambda: self.now)

    def run_prompt(
        self,
        steps: Sequence[float] = (1, 1, 1, 1),
        on: dict[str, float] | None = None,
        others: dict[str, float] | None = None,
        is_last: bool = True,
        is_success: bool = True,
        side: int = 8,
        samplings: int = 1,
        ahead_at: float | None = None,
        changes: dict[str, Any] | None = None,
    ) -> float | None:
        """Returns the baseline of a sampling on the cluster. steps and others are the seconds of each step and node."""
        times = self.queues.begin("id", unchanged(**{"sampler": sampler(seed=self.now), **(changes or {})}), ["save"])
        times.is_substituted, times.first_step_ahead, alone = bool(on), ahead_at, None
        for name, seconds in (others or {}).items():
            with times.timing(name, {}, name in ("text", "decode"), False):
                self.now += seconds
        with times.timing(
            "sampler", {"model": [], "latent": [{"samples": torch.empty(1, 4, side, side)}]}, True, False
        ):
            for _ in range(samplings):
                for done, seconds in enumerate(steps, 1):
                    self.now += seconds
                    times.record_step("sampler", done, len(steps))
                alone = timing.record_sampling(on) if on else None
        self.queues.end(times, is_success, set() if is_last else {"id"})
        return alone

    def last(self) -> queues.Summary:
        assert self.queues.last is not None
        return self.queues.last

    def test_loading_stalls_and_slow_prompts_do_not_raise_a_baseline(self) -> None:
        self.run_prompt((30, 1, 1, 60), others={"model": 20})
        self.run_prompt((3, 3, 3, 3))
        self.assertEqual(self.run_prompt(on=ATTIC), 4)

    def test_the_work_names_only_comfyuis_own_model_classes(self) -> None:
        for module, expected in ("comfy.model_base", "Flux, 1x4x8x8, 2 steps"), ("anns_pack", "1x4x8x8, 2 steps"):
            patcher = types.SimpleNamespace(model=type("Flux", (), {"__module__": module})())
            for source in {"model": [patcher]}, {"guider": [types.SimpleNamespace(model_patcher=patcher)]}:
                times = self.queues.begin("id", unchanged(sampler=sampler()), ["save"])
                with times.timing("sampler", {**source, "latent": [{"samples": torch.empty(1, 4, 8, 8)}]}, True, False):
                    times.record_step("sampler", 1, 2)
                self.assertEqual(times.nodes["sampler"].describe_work(), expected)

    def test_comfyuis_part_of_a_shared_image_counts_for_its_own_gpu(self) -> None:
        self.run_prompt(is_last=False)
        self.run_prompt(on={wording.THIS_GPU: 0.5, "attic": 0.5})
        self.assertEqual(self.last().shares, {queues.COMFYUI: 1.5, "attic": 0.5})

    def test_skipped_steps_count_as_they_ran(self) -> None:
        self.run_prompt((2, 2, 0, 2, 0))
        self.assertEqual(self.run_prompt([1] * 5, on=ATTIC), 5)

    def test_a_single_step_needs_a_warm_prompt(self) -> None:
        self.run_prompt([30], others={"model": 1})
        self.assertIsNone(self.run_prompt([1], on=ATTIC))
        self.run_prompt([2])
        self.assertEqual(self.run_prompt([1], on=ATTIC), 2)

    def test_first_run_of_a_single_step_may_compile(self) -> None:
        self.run_prompt([30])
        self.assertIsNone(self.run_prompt([1], on=ATTIC))

    def test_another_data_type_is_other_work(self) -> None:
        first, second = (
            keys.describe_nodes({"1": node("ModelComputeDtype", dtype=dtype)}, ["1"])["1"].key
            for dtype in ("fp32", "bf16")
        )
        self.assertNotEqual(first, second)

    def test_only_successful_local_prompts_are_baselines(self) -> None:
        self.run_prompt(is_success=False)
        self.run_prompt(on=ATTIC)
        self.run_prompt(changes={"model": node("DistorchLoadDiffusionModel", model="large.safetensors")})
        self.assertIsNone(self.run_prompt(on=ATTIC))

    def test_one_face_is_not_compared_with_a_whole_detailer(self) -> None:
        self.run_prompt(samplings=3)
        self.assertEqual([self.run_prompt(on=ATTIC, samplings=count) for count in (1, 3)], [None, None])

    def test_baseline_is_stored_by_model_size_steps_and_gpu(self) -> None:
        self.run_prompt()
        self.restart()
        moved = {
            "model": node("DistorchLoadDiffusionModel", model="large.safetensors"),
            "text": node("CLIPTextEncode", clip=["clip", 0], text="b"),
        }
        self.assertEqual(self.run_prompt(on=ATTIC, changes=moved), 4)
        self.assertIsNone(self.run_prompt(on=ATTIC, side=4))
        self.assertIsNone(self.run_prompt([1] * 3, on=ATTIC))
        self.assertIsNone(
            self.run_prompt(on=ATTIC, changes={"model": node("UNETLoader", unet_name="other.safetensors")})
        )
        self.restart()
        with mock.patch.object(torch.cpu, "get_device_name", lambda _: "RTX 5090", create=True):
            self.assertIsNone(self.run_prompt(on=ATTIC))

    def test_guidance_and_reference_images_are_other_work(self) -> None:
        one, two, three = (
            keys.describe_nodes(unchanged(sampler=sampler(cfg=cfg)), ["save"])["sampler"].key for cfg in (1.0, 2.0, 3.0)
        )
        self.assertEqual((one == two, two == three), (False, True))
        extra = {"reference_latents": [torch.empty(1, 4, 2, 2)]}
        guider = types.SimpleNamespace(original_conds={"positive": [extra]})
        self.assertEqual(
            keys.list_sizes({"positive": [[[torch.empty(1, 7, 2), extra]]], "guider": [guider]}), [[1, 4, 2, 2]] * 2
        )

    def test_damaged_file_is_replaced(self) -> None:
        self.file.write_text("[1")
        with self.assertLogs("distorch", "WARNING"):
            self.run_prompt()
        self.restart()
        self.assertEqual(self.run_prompt(on=ATTIC), 4)

    def test_full_disk_keeps_the_times_in_memory(self) -> None:
        with mock.patch.object(os, "replace", side_effect=OSError("no space")), self.assertLogs("distorch", "WARNING"):
            self.run_prompt()
        self.assertEqual((self.run_prompt(on=ATTIC), list(self.file.parent.iterdir())), (4, []))

    def test_queue_counts_no_loading_cached_node_or_wait_for_comfyui_alone(self) -> None:
        self.run_prompt(others={"text": 50, "decode": 2, "save": 90})
        self.assertIsNone(self.queues.last)
        self.now += 1000
        self.run_prompt(others={"model": 10, "decode": 7, "save": 1}, is_last=False)
        self.run_prompt([0] * 4, on=ATTIC, others={"text": 0, "decode": 0, "save": 1})
        self.assertEqual(self.last(), queues.Summary(2, 23, {queues.COMFYUI: 1, "attic": 1}, 2 * (4 + 2 + 1), ""))

    def test_queue_without_a_ratio_has_a_reason(self) -> None:
        cases: dict[str, dict[str, Any]] = {
            "every prompt itself": {},
            "not been timed": {"on": ATTIC, "side": 4},
            "failed": {"on": ATTIC, "is_success": False},
            "prepared before": {"on": ATTIC, "ahead_at": -1.0},
        }
        for reason, options in cases.items():
            self.run_prompt(is_last=False, **options)
            self.run_prompt()
            self.assertIn(reason, self.last().obstacle)
            self.assertEqual((self.last().seconds, self.last().alone_seconds), (8, None))
