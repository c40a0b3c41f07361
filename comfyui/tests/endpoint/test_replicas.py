# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Demands for replicas, the binding of runs and rows, and the recording of rows apart."""

from __future__ import annotations

import collections
import json
import re
import types
import unittest
from typing import Any
from unittest import mock

import case
import torch

from comfyui.nodes import nodes
from comfyui.prompts import moves
from comfyui.split_model.forwards import replicas
from comfyui.split_model.forwards.replicas import Replica
from comfyui.split_model.sampling import rows

MODEL = "tiny"
WAIT_SECONDS = 60  # for an event that must happen


def listed(node: str, numerics: str, seconds: float = 1.0, is_ready: bool = True) -> dict[str, Any]:
    """Returns a replica as the coordinator lists it."""
    times = {"compute_seconds": seconds, "transfer_seconds": 0.0}
    return {
        "name": node,
        "nodes": [node],
        "numerics_class": numerics,
        **times,
        "ready": is_ready,
        "on_demand": node != "a",
    }


class AssignRows(unittest.TestCase):
    def test_each_row_goes_where_it_finishes_first(self) -> None:
        for others, want in (
            ([], "----"),
            ([("b", "x", 1.0, True)], "----"),  # the coordinator divides one class
            ([("b", "y", 1.0, True)], "-b-b"),
            ([("b", "y", 2.0, True)], "--b-"),
            ([("b", "y", 3.9, True)], "----"),  # too close to be sure
            ([("b", "y", 1.0, False)], "----"),
            ([("b", "y", 1.0, True, "", False)], "----"),  # only forecast
            ([("b", "x", 1.0, True), ("c", "y", 2.0, True)], "----"),
            ([("b", "y", 1.0, True), ("c", "z", 1.5, True)], "-bc-"),
        ):
            with self.subTest(others):
                found = [Replica(("a",), "x", 1.0, True), *(Replica((n,), *rest) for n, *rest in others)]
                self.assertEqual("".join(node or "-" for node in replicas.assign_rows(found, 4)), want)


class Sampling(case.Connected):
    def setUp(self) -> None:
        super().setUp()
        self.server.replicas = [listed("a", "x"), listed("b", "y")]
        self.model = self.load(MODEL)
        self.seconds = {"a": 1.0, "b": 1.0}  # of the PCs that are alive
        self.sent: list[tuple[int, str]] = []  # branch and binding of each forward
        self.classes = {"a": "x", "b": "y"}
        self.trials: list[tuple[int, str]] = []
        client = self.cluster.client()
        client.call = self.answering_as_replicas(client.call)

    def answering_as_replicas(self, call: Any) -> Any:
        def answer(method: str, path: str, *args: Any, **kwargs: Any) -> Any:
            found = call(method, path, *args, **kwargs)
            if not path.endswith("/forward"):
                return found
            body, headers = args[:2]
            bound = headers.get(replicas.HEADER, "")
            header = json.loads(bytes(body[8 : 8 + int.from_bytes(body[:8], "little")]))
            branch = int(header["__metadata__"]["branch"])
            sent = self.trials if branch == replicas.TRIAL_BRANCH else self.sent
            sent.append((branch, bound + "!" * (replicas.HEADER_ONLY in headers)))
            node = bound if bound in self.seconds else "a"
            timing = json.dumps(
                {"stages": [{"node_name": node, "device": "cpu", "compute_seconds": self.seconds[node]}]}
            )
            return found[0], {**found[1], "timing": timing, "replica_class": self.classes[node]}

        return answer

    def bindings(self, **arguments: Any) -> list[list[str]]:
        """Samples, and returns the bindings of each branch's steps, sorted."""
        self.sent.clear()
        self.sample(self.model, **arguments)
        by_branch = collections.defaultdict(list)
        for branch, bound in self.sent:
            by_branch[branch].append(bound)
        return sorted(by_branch.values())

    def measure_replicas(self) -> None:
        """Samples a first batch. Each step waits for the trial that it has started."""

        def await_trial(*_: Any) -> None:
            case.join_threads("distorch-trial")

        self.assertEqual(self.bindings(batch=2, callback=await_trial), [[""] * 3] * 2)
        self.assertEqual(self.trials, [(replicas.TRIAL_BRANCH, "b!")] * replicas.TRIALS)

    def order_demands(self) -> None:
        """Makes demands arrive in order. Each has its own thread, so a repetition can overtake the first."""
        send = replicas.demand

        def send_and_wait(*args: Any, **kwargs: Any) -> None:
            send(*args, **kwargs)
            case.join_threads("distorch-replicas")

        self.enterContext(mock.patch.object(replicas, "demand", send_and_wait))

    def test_rows_stay_in_their_class_and_are_named(self) -> None:
        self.order_demands()
        self.measure_replicas()
        self.assertEqual(self.server.demands.get(timeout=WAIT_SECONDS), {"ready": 2, "expected": 6, "any_class": True})
        with self.assertLogs("distorch", "INFO") as logs:
            self.assertEqual(self.bindings(batch=4, cfg=2.0), [[""] * 3] * 4 + [["b"] * 3] * 4)
        self.assertIn(
            "images 2, 4 of the batch ran on b (numerics class y); to repeat that, set run_on to b", str(logs.output)
        )
        while (sent := self.server.demands.get(timeout=WAIT_SECONDS))["ready"] == 2:
            pass  # the first batch has repeated its demand
        self.assertEqual((sent["ready"], sent["any_class"]), (8, True))
        self.assertEqual(len(self.trials), replicas.TRIALS)

    def test_the_conditions_of_one_image_stay_in_one_class(self) -> None:
        self.order_demands()
        self.assertEqual(self.bindings(cfg=2.0), [[""] * 3] * 2)
        self.assertEqual(self.server.demands.get(timeout=WAIT_SECONDS), {"ready": 2, "expected": 6, "any_class": False})

    def test_rows_that_may_be_parts_of_one_image_stay_in_one_class(self) -> None:
        self.model.model_options["context_handler"] = None
        self.assertEqual(self.bindings(batch=2), [[""] * 3] * 2)

    def test_a_pc_that_is_slower_than_forecast_gets_no_row(self) -> None:
        self.seconds["b"] = 5.0
        self.measure_replicas()
        self.assertEqual([r.seconds for r in replicas.list_replicas(self.model.remote.target)], [1.0, 5.0])
        self.assertEqual(self.bindings(batch=2), [[""] * 3] * 2)

    def test_a_measured_speed_holds_for_another_size(self) -> None:
        self.seconds["b"] = 5.0
        self.measure_replicas()
        target, timing = (
            self.model.remote.target,
            {"stages": [{"node_name": "a", "device": "cpu", "compute_seconds": 3.0}]},
        )
        replicas.Routing().record(target, 0, {}, {"timing": json.dumps(timing)}, size=1)
        self.assertEqual(
            [(r.seconds, r.is_measured) for r in replicas.list_replicas(target)], [(3.0, True), (15.0, True)]
        )

    def test_times_follow_the_measurements_of_the_coordinator(self) -> None:
        def list_seconds(*measured: float) -> list[float]:
            self.server.replicas = [{**r, "measured_seconds": s} for r, s in zip(self.server.replicas, measured)]
            return [r.seconds for r in replicas.list_replicas(self.model.remote.target, refresh=True)]

        self.bindings()
        self.assertEqual(list_seconds(2.0, 1.0), [1.0, 0.5])
        self.assertEqual(list_seconds(0.0, 1.0), [1.0, 1.0])
        self.enterContext(mock.patch.object(replicas, "demand"))  # its late answer would replace the list
        self.measure_replicas()
        self.assertEqual(list_seconds(2.0, 1.0), [1.0, 1.0])
        self.assertEqual(list_seconds(2.0, 10.0), [1.0, 5.0])
        self.assertEqual(self.bindings(batch=2), [[""] * 3] * 2)

    def test_a_batch_in_one_class_makes_few_requests(self) -> None:
        self.server.replicas = [listed("a", "x"), listed("b", "x")]
        demand = self.enterContext(mock.patch.object(replicas, "demand"))
        self.bindings(batch=2)
        self.bindings(batch=2)
        self.assertEqual(str(self.server.requests).count("/replicas"), 1)
        intervals = [call.kwargs["interval"] for call in demand.call_args_list]
        self.assertEqual((intervals[6], intervals[-1]), (replicas.REPEAT_SECONDS, replicas.RENEW_SECONDS))

    def test_a_row_does_not_return_to_a_lost_pc(self) -> None:
        self.measure_replicas()
        with self.assertLogs("distorch", "INFO") as logs:
            bindings = self.bindings(batch=2, callback=lambda *_: self.seconds.pop("b", None))
        self.assertEqual(bindings, [[""] * 3, ["b", "b", ""]])
        self.assertIn(
            "image 2 of the batch began on b (numerics class y) and continued in another class", str(logs.output)
        )

    def test_a_replica_that_takes_the_name_of_a_removed_one_is_noticed(self) -> None:
        self.measure_replicas()
        with self.assertLogs("distorch", "INFO") as logs:
            self.bindings(batch=2, callback=lambda *_: self.classes.update(b="z"))
        self.assertIn("began on b (numerics class y) and continued in another class", str(logs.output))
        self.assertNotIn("to repeat that", str(logs.output))

    def test_a_run_describes_its_work_when_it_asks_for_its_deployment(self) -> None:
        client = self.cluster.client()
        with mock.patch.object(client, "send", wraps=client.send) as send:
            self.bindings(batch=2)
            self.bindings()
            self.bindings()
        queries = [c.args[1].partition("?")[2] for c in send.call_args_list if c.args[1].startswith("/v1/deployments?")]
        self.assertEqual(queries[0], "ready=2&expected=6&any_class=true&loras=")
        first, second = (int(re.fullmatch(r"ready=1&expected=(\d+)&any_class=false&loras=", q)[1]) for q in queries[1:])
        self.assertEqual(second, first + 3)  # earlier single images count too

    def test_the_batch_is_computed_without_a_list_of_replicas(self) -> None:
        self.server.replicas = None
        self.assertEqual(self.bindings(batch=2), [[""] * 3] * 2)
        self.assertEqual(replicas.count_ready(self.model.remote.target), 1)
        self.assertEqual(replicas.last_sampling_targets(), [self.model.remote.target])

    def test_run_on_names_a_gpu(self) -> None:
        devices = [{"name": "cpu"}, {"name": "cuda:0", "lost": "the GPU is full"}, {"name": "cuda:1"}]
        pcs = {"nodes": [{"name": "den", "devices": devices}, {"name": "attic", "devices": devices[2:]}]}
        with mock.patch.object(self.cluster.client(), "get", return_value=pcs):
            self.assertEqual(nodes.replica_spec("stable", "attic/cuda:1"), {"excludes": ["den"]})
            self.assertEqual(nodes.replica_spec("stable", "den/cuda:1"), {"excludes": ["attic", "den/cuda:0"]})
            for name in ("den/", "den/cpu", "den/cuda:2"):
                with self.assertRaisesRegex(nodes.ClusterError, r"den has no GPU .* \(den/cuda:0, den/cuda:1\)"):
                    nodes.replica_spec("stable", name)

    def test_the_loader_passes_on_numerics_and_run_on(self) -> None:
        pcs = {"nodes": [{"name": name} for name in "abc"]}
        with mock.patch.object(self.cluster.client(), "get", return_value=pcs):
            self.assertEqual(nodes.replica_spec("stable", ""), {})
            self.assertEqual(nodes.replica_spec("one", " b "), {"numerics": "one", "excludes": ["a", "c"]})
            with self.assertRaisesRegex(nodes.ClusterError, r"no running PC d \(a, b, c\)"):
                nodes.replica_spec("stable", "d")
        self.sample(nodes.LoadDiffusionModel().load(MODEL, "default", 0.0, "", numerics="one")[0])
        self.assertEqual(self.server.deployments["studio-tiny"]["numerics"], "one")

    def test_only_a_loader_that_mixes_numerics_asks_for_any(self) -> None:
        loader = {
            "class_type": moves.MODEL_LOADER,
            "inputs": {"dtype": "default", "virtual_vram_gb": 0.0, "allocation": ""},
        }
        for expected in ("any", None):
            inputs = moves.place_loader(loader, (), True, sharing=moves.Sharing(bool(expected)))["inputs"]
            declared = {name for group in nodes.LoadDiffusionModel.INPUT_TYPES().values() for name in group}
            self.sample(
                nodes.LoadDiffusionModel().load(MODEL, **{name: inputs[name] for name in declared & inputs.keys()})[0]
            )
            self.assertEqual(self.server.deployments.pop("studio-tiny").get("numerics"), expected)
        self.assertEqual(nodes.replica_spec("one", "", mixes_numerics=True), {"numerics": "one"})
        vae = moves.place_loader({"class_type": "DistorchLoadVAE", "inputs": {}}, (), True, sharing=moves.Sharing(True))
        self.assertNotIn("mixes_numerics", vae["inputs"])


class CONDRegular:
    def __init__(self, cond: Any) -> None:
        self.cond = cond


class CONDList(CONDRegular):
    pass


class CONDConstant(CONDRegular):
    pass


class CONDKVCache(CONDConstant):
    pass


class OtherPacksCondition(CONDRegular):
    pass


class Rows(unittest.TestCase):
    def test_a_row_gets_its_own_conditions(self) -> None:
        three, two = torch.arange(3.0)[:, None], torch.arange(2.0)[:, None]
        values = {"text": CONDRegular(three), "references": CONDList([two, three[:1]]), "method": CONDConstant("index")}
        conds = [[{"model_conds": values, "mask": two}], None]
        self.assertTrue(rows.are_independent(conds))
        (selected,), absent = rows.select(conds, 5)
        got = {name: value.cond for name, value in selected["model_conds"].items()}
        self.assertEqual(
            (got["text"].item(), [t.item() for t in got["references"]], got["method"]), (2, [1, 0], "index")
        )
        self.assertEqual((selected["mask"].item(), absent), (1, None))

    def test_a_part_of_a_batch_goes_without_the_cache_of_the_whole(self) -> None:
        def cached(dtype: str, **more: Any) -> list[Any]:
            cache = CONDKVCache({"cuda:0": types.SimpleNamespace(cache_dtype=dtype)})
            return [[{"model_conds": {"text": CONDRegular(torch.ones(1, 2)), "prefix_cache": cache, **more}}], None]

        conds = cached("default")
        self.assertTrue(rows.are_independent(conds))
        self.assertEqual(list(rows.select(conds, 1)[0][0]["model_conds"]), ["text"])
        self.assertTrue(rows.are_uniform(rows.drop_caches(conds)))
        self.assertFalse(rows.are_uniform(conds))  # the original keeps its cache
        for needed in (cached("int8"), cached("default", ref_latents=CONDList([torch.ones(1, 2)]))):
            self.assertFalse(rows.are_independent(needed))
            self.assertFalse(rows.are_uniform(rows.drop_caches(needed)))

    def test_unknown_conditions_keep_the_rows_together(self) -> None:
        def control(images: int, previous: Any = None) -> Any:
            return types.SimpleNamespace(cond_hint_original=torch.ones(images, 3), previous_controlnet=previous)

        self.assertTrue(rows.are_independent([[{"control": control(1, control(1))}]]))
        for condition in (
            {"control": control(1, control(2))},
            {"model_conds": {"num_video_frames": CONDConstant(14)}},
            {"model_conds": {"latent_shapes": CONDConstant([(2, 16)])}},
            {"model_conds": {"text": OtherPacksCondition(torch.ones(2))}},
        ):
            with self.subTest(condition):
                self.assertFalse(rows.are_independent([[condition]]))
