# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A child leaves ComfyUI its RAM, and never allocates on ComfyUI's GPU during a step."""

import math
import sys
import threading
import types
import unittest
from unittest import mock

import comfy.model_management
import torch
from comfy_execution import progress

from comfyui.cluster.endpoint import machine
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.workers.hardware import memory
from comfyui.workers.job_data import weight_copies
from comfyui.workers.processes import noise
from comfyui.workers.protocol import payload
from comfyui.workers.running.execution_thread import ExecutionThread

GIB = 1 << 30


class PC(unittest.TestCase):
    """It has 40 GiB of RAM, of which ComfyUI keeps 4 GiB free. This process has one model."""

    def setUp(self):
        self.available = 30 * GIB
        self.commit = math.inf
        self.copies = 0
        self.enterContext(
            mock.patch.object(
                memory.psutil, "virtual_memory", lambda: mock.Mock(total=40 * GIB, available=self.available)
            )
        )
        self.enterContext(mock.patch.object(endpoint_state.machine, "estimate_free_commit", lambda: self.commit))
        clones = [types.SimpleNamespace(model=self, loaded_ram_size=lambda: self.copies) for _ in range(2)]
        self.patch(
            loaded_models=lambda: [*clones, None], free_pins=self.free_pins, ensure_pin_budget=lambda size, **_: True
        )

    def patch(self, **names):
        self.enterContext(mock.patch.multiple(comfy.model_management, create=True, **names))

    def free_pins(self, size):
        freed = min(size, self.copies)
        self.copies -= freed
        return freed


class Copies(PC):
    def count_growth(self, file_gib, has_new_files=False, children=1):
        return weight_copies.count_allowed_growth(file_gib * GIB, has_new_files, children) / GIB

    def load(self, count, loaded=True):
        """Does what ComfyUI does for some weights of 1 GiB."""
        for _ in range(count):
            is_admitted = comfy.model_management.ensure_pin_budget(GIB, loaded=loaded)
            self.copies += GIB * is_admitted
        return is_admitted

    def test_children_get_what_comfyui_will_not_need(self):
        self.assertEqual([self.count_growth(19), self.count_growth(19, children=2)], [6, 3])
        self.copies, self.available = 19 * GIB, 11 * GIB
        self.assertEqual(self.count_growth(19), 6)
        self.assertEqual(self.count_growth(27), -2)

    def test_a_child_keeps_to_its_growth(self):
        limit = weight_copies.CopyLimit()
        for growth, expected in ((3 * GIB, 3), (GIB, 4), (-2 * GIB, 2), (-5 * GIB, 0), (None, 8)):
            limit.set_growth(growth)
            self.load(8)
            self.assertEqual(self.copies, expected * GIB)

    def test_only_an_offloaded_weight_replaces_another(self):
        weight_copies.CopyLimit().set_growth(2 * GIB)
        self.assertFalse(self.load(3))
        self.assertTrue(self.load(3, loaded=False))
        self.assertEqual(self.copies, 2 * GIB)

    def test_a_models_cache_follows_comfyuis_rule_or_ends_the_job(self):
        def ask_for_cache(size):
            return comfy.model_management.ensure_pin_budget(size, evict_active=False)

        self.patch(ensure_pin_budget=lambda size, **_: size <= self.available)
        weight_copies.CopyLimit().set_growth(0)
        for module in ("comfy.ldm.qwen_image21.model", "comfy.model_base"):
            ask = types.FunctionType(ask_for_cache.__code__, {"__name__": module, "comfy": comfy})
            self.assertTrue(ask(GIB))
            self.assertRaisesRegex(RuntimeError, "RAM for the model's cache", ask, 31 * GIB)

    def test_windows_pins_less_than_half_before_comfyui_has_unpinned_a_share(self):
        self.patch(TOTAL_PINNED_MEMORY=16 * GIB, MAX_PINNED_MEMORY=8 * GIB)
        with mock.patch.object(sys, "platform", "win32"):
            self.assertAlmostEqual(self.count_growth(1), 3.2)
            comfy.model_management.TOTAL_PINNED_MEMORY = 8 * GIB
            self.assertEqual(self.count_growth(1), 24)

    def test_comfyui_unpins_the_share_of_a_further_child(self):
        limits = []
        self.patch(
            MAX_PINNED_MEMORY=12,
            ensure_pin_registerable=lambda _: limits.append(comfy.model_management.MAX_PINNED_MEMORY),
        )
        budget = memory.Budget()
        for children in (1, 1, 2, 0):
            budget.share_pinned_ram(children)
        self.assertEqual(limits, [6, 4])


class CommitLimit(PC):
    def test_the_programs_figure_follows_the_ram_until_it_expires(self):
        clock = mock.Mock(return_value=0.0)
        own = machine.Machine(clock)
        own.is_local = lambda node: node["name"] == "den"
        own.note_commit([{"name": "den"}, {"name": "attic", "committable_bytes": GIB}])
        self.assertEqual(own.estimate_free_commit(), math.inf)
        own.note_commit([{"name": "den", "committable_bytes": 5 * GIB}])
        for available_gib, expected_gib in ((30, 5), (28, 3), (35, 5), (10, 0)):
            self.available = available_gib * GIB
            self.assertEqual(own.estimate_free_commit(), expected_gib * GIB)
        clock.return_value = machine.COMMIT_SECONDS + 1
        self.assertEqual(own.estimate_free_commit(), math.inf)

    def test_it_limits_a_new_child_and_its_copies(self):
        self.commit = GIB
        self.assertIn("this PC has 1.0 GiB", memory.Budget().find_ram_shortage())
        self.commit = 12 * GIB
        self.assertEqual(
            [weight_copies.count_allowed_growth(4 * GIB, is_new, 1) for is_new in (False, True)], [7 * GIB, 3 * GIB]
        )

    def test_gpu_memory_counts(self):
        self.assertEqual(memory.find_commit_shortage(19 * GIB, None), "")
        self.commit = 10 * GIB
        self.assertEqual(memory.find_commit_shortage(19 * GIB, lambda: 8 * GIB), "")
        self.assertEqual(
            memory.find_commit_shortage(19 * GIB, lambda: 12 * GIB),
            "its models need 12.0 GiB of GPU memory, for which Windows' page file is 3.0 GiB too small",
        )


class NoiseBuffer(unittest.TestCase):
    """The test's thread is ComfyUI's execution thread, which has begun a prompt. The device only has another name."""

    def setUp(self):
        self.thread = ExecutionThread()
        self.thread.attach()
        self.thread.start_handler()
        self.enterContext(mock.patch.object(progress, "global_progress_registry", progress.ProgressRegistry("", None)))
        progress.add_progress_handler(self.thread)
        self.allocators = []
        self.drawn = []
        self.noise = noise.Noise(types.SimpleNamespace(type="gpu"), self.thread)
        empty = torch.empty

        def allocate(*args, device=None, **kwargs):
            self.allocators += [threading.current_thread()] * (getattr(device, "type", "") == "gpu")
            return empty(*args, **kwargs)

        self.enterContext(mock.patch.multiple(torch, empty=allocate, Generator=lambda _: torch._C.Generator()))
        self.enterContext(mock.patch.object(memory, "has_dynamic_vram", lambda: True))

    def ask(self, count):
        request = {"call": 1, "function": "randn", "shape": [count], "seed": None, "dtype": "float32"}
        state = torch._C.Generator().manual_seed(7).get_state().numpy().tobytes()
        reader = threading.Thread(
            target=self.noise.answer, args=(request, state, lambda _, data: self.drawn.append(payload.decode(data)[0]))
        )
        reader.start()
        reader.join()

    def test_only_a_new_size_waits_for_the_end_of_a_step(self):
        for count, is_at_once in ((64, False), (64, True), (32, True), (128, False)):
            self.drawn.clear()
            self.ask(count)
            self.assertEqual(bool(self.drawn), is_at_once)
            with torch.inference_mode():
                progress.get_progress_state().update_progress("sampler", 1, 4)
            self.assertTrue(self.drawn[0].equal(torch.randn(count, generator=torch._C.Generator().manual_seed(7))))
        self.assertEqual(self.allocators, [threading.current_thread()] * 2)

    def test_a_waiting_comfyui_holds_up_no_draw(self):
        self.ask(32)
        with self.thread.waiting():
            self.ask(64)
            self.assertEqual(list(map(len, self.drawn)), [32, 64])

    def test_another_threads_wait_does_not_count(self):
        self.ask(32)
        other = threading.Thread(target=self.thread.start_handler)
        other.start()
        other.join()
        self.assertEqual(self.drawn, [])


class Container(PC):
    def test_its_limit_counts_although_the_host_has_free_ram(self):
        limits = {"virtual_memory_total": lambda: 8 * GIB, "virtual_memory_available": lambda: GIB}
        with mock.patch.multiple("comfy.system_memory", **limits):
            self.assertIn("needs 2", memory.Budget().find_ram_shortage())
            self.assertEqual(weight_copies.measure_spare_ram(), -2 * GIB)
