# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""What ComfyUI does with the result of a guest, which may hold any values."""

import asyncio
import unittest
from unittest import mock

import comfy.cli_args  # noqa: F401 (ComfyUI always has it loaded)

from comfyui.comfy_internals.host import file_stamps
from comfyui.executor.output_adoption import OutputAdoption
from comfyui.node_outputs.outputs import results
from comfyui.node_outputs.variables import model_caches, usage
from comfyui.scheduler import events
from comfyui.scheduler.actions import Placement

CONDITIONS = {"key": [{"name": "Upscale"}], "forwarded": {}}
RESULT = {
    "outputs": [["the guest's"]],
    "shown": {},
    "is_repeated": False,
    "files": {},
    "variables": usage.make_empty(),
    "generators_before": {},
    "generators_after": {},
    "leaves_state": False,
    "last_step": [],
}


def make_adoption(conditions, result, is_guest):
    """Returns the adoption of a job whose node "upscale" has ended."""
    job = mock.Mock(is_guest=is_guest, gpu="attic")
    job.cut.configure_mock(prompt={"upscale": {"inputs": {}}}, sent=[])
    job.plan.configure_mock(samplers=(), loaders={}, missing_files=(), classes={})
    job.own_plan.configure_mock(samplers=(), missing_loaders=())
    job.item.prompt = {"upscale": {"class_type": "Upscale", "inputs": {}}}
    read = {results.name_conditions("upscale"): conditions}.get
    sent = mock.Mock(read=read, read_result={"upscale": result}.get, is_left_out=lambda _: False)
    data = mock.Mock(job=job, results=sent, adoptable={"upscale"})
    placement = Placement("attic", (), frozenset({"upscale"}), keeps_loaders=True)
    tracer = mock.Mock(variables=usage.OwnVariables())
    return OutputAdoption(mock.Mock(), tracer, data, placement, "prompt", "")


class GuestsResult(unittest.TestCase):
    def run_node(self, conditions=CONDITIONS, missing_files=(), **changes):
        """Returns the outputs that ComfyUI uses. The keys of both PCs match."""
        adoption = make_adoption(conditions, {**RESULT, **changes}, is_guest=True)
        adoption._plan.missing_files = missing_files
        call = mock.AsyncMock(return_value=([["ComfyUI's"]], {}, False, False))
        with mock.patch.object(adoption, "_compare_conditions"):
            return asyncio.run(adoption.run("upscale", call, object(), {}))[0]

    def test_comfyui_runs_a_node_whose_preview_names_a_file(self):
        entry = {"filename": "other.png", "subfolder": "", "type": "output"}
        with self.assertLogs("distorch", "ERROR"):
            self.assertEqual(self.run_node(shown={"images": [entry]}), [["ComfyUI's"]])

    def test_comfyui_runs_a_node_if_only_one_process_has_changed_its_model(self):
        same = {"key": [], "forwarded": {}, "code": {}}
        changed = {"Tiling": "digest"}
        for own, of_guest in ((changed, {}), ({}, changed)):
            with self.subTest(own=own), mock.patch.object(results, "read_conditions") as read_conditions:
                read_conditions.return_value = {**same, "changes": own}
                adoption = make_adoption({**same, "changes": of_guest}, RESULT, is_guest=True)
                adoption._tracer.code.describe.return_value = {}
                call = mock.AsyncMock(return_value=([["ComfyUI's"]], {}, False, False))
                self.assertEqual(asyncio.run(adoption.run("upscale", call, object(), {}))[0], [["ComfyUI's"]])
                self.assertIn("Tiling, which has changed a loaded model", adoption.reason)

    def test_a_guest_with_another_kind_of_device_is_adopted(self):
        states = {results.COUNTERPART: (b"its own state", 7)}
        self.assertEqual(self.run_node(generators_before=states, generators_after=states), [["the guest's"]])

    def test_its_paths_are_never_read(self):
        with mock.patch.object(file_stamps, "stamp") as stamp:
            self.assertEqual(self.run_node(files={"chosen/by/the/guest": (1,)}), [["ComfyUI's"]])
            self.assertEqual(self.run_node(files={"chosen/by/the/guest": ()}), [["the guest's"]])
        stamp.assert_not_called()

    def test_an_old_model_in_comfyui_is_named_and_restarts_no_child(self):
        label = "pack/code:MODELS"
        used = {**usage.make_empty(), "read": {label: usage.OUTDATED}, "models": {label: {"face.pt": True}}}
        adoption = make_adoption(CONDITIONS, {**RESULT, "variables": used}, is_guest=True)
        call = mock.AsyncMock(return_value=([["ComfyUI's"]], {}, False, False))
        self.enterContext(mock.patch.object(adoption, "_compare_conditions"))
        self.enterContext(mock.patch.object(usage.OwnVariables, "find_old_model", return_value=label))
        self.assertEqual(asyncio.run(adoption.run("upscale", call, object(), {}))[0], [["ComfyUI's"]])
        self.assertIn("code.MODELS", adoption.reason)
        adoption._dispatcher.post.assert_called_once_with(events.JobAbandoned(is_wrong=False))

    def test_comfyuis_ram_for_a_cache_counts_only_if_it_has_the_model(self):
        used = {**usage.make_empty(), "read": {model_caches.LABEL: "1000"}}
        self.enterContext(mock.patch.object(model_caches, "has_ram", return_value=False))
        self.assertEqual(self.run_node(variables=used), [["ComfyUI's"]])
        self.assertEqual(self.run_node(variables=used, missing_files=("qwen.safetensors",)), [["the guest's"]])

    def test_with_missing_files_only_a_packs_result_that_comfyui_could_compute_needs_equal_files(self):
        result = {**RESULT, "files": {"Models/only_there.pth": (1,)}}
        for is_builtin, loaders, is_adopted in ((True, (), True), (False, ("upscale",), True), (False, (), False)):
            adoption = make_adoption(CONDITIONS, result, is_guest=True)
            classes = {"upscale": mock.Mock(is_builtin=is_builtin)}
            adoption._plan.configure_mock(missing_files=("qwen.safetensors",), classes=classes)
            adoption._job.own_plan.missing_loaders = loaders
            with mock.patch.object(adoption, "_compare_conditions"):
                asyncio.run(adoption.run("upscale", mock.AsyncMock(), object(), {}))
            self.assertRegex(adoption.reason, "^$" if is_adopted else "only_there.pth, which only attic has")

    def test_a_result_that_a_failed_job_has_freed_names_the_failure(self):
        adoption = make_adoption(None, RESULT, is_guest=True)
        adoption._job.error = "node 2 changes a variable"
        asyncio.run(adoption.run("upscale", mock.AsyncMock(), object(), {}))
        self.assertEqual(adoption.reason, "its job on attic ended: node 2 changes a variable")

    def test_a_malformed_one_fails_no_prompt(self):
        for changes in (
            {"outputs": 1},
            {"generators_after": {"cpu": b"short"}},
            {"generators_after": {"other": b""}},
            {"variables": {**usage.make_empty(), "read": 1}},
            {"variables": {**usage.make_empty(), "assigned": {"self:text": {"value": "", "is_image": False}}}},
            {"conditions": {"key": [], "forwarded": {}}, "outputs": [None]},
            {"conditions": {**CONDITIONS, "forwarded": {"image": ("absent", 0)}}},
        ):
            with self.subTest(changes), mock.patch("comfyui.executor.job_reader.log"):
                self.assertEqual(self.run_node(**changes), [["ComfyUI's"]])
