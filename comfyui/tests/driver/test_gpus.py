# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Which GPUs take jobs, and why the others do not.

testdata/nodes.json is the answer to GET /v1/nodes of the last release, for a stand-in PC with two RTX 3090.
"""

import copy
import json
import os
import pathlib
import re
import tempfile
import threading
import types
import unittest
from unittest import mock

import case
import comfy.model_management as mm
import torch

from comfyui.checks import exclusions, status, store
from comfyui.cluster import connection
from comfyui.cluster.endpoint import machine, unload
from comfyui.cluster.endpoint import state as endpoint_state
from comfyui.errors import ClusterError
from comfyui.executor.driver import dispatcher
from comfyui.gain import queues
from comfyui.scheduler import events
from comfyui.scheduler.gpus import Household, Identity
from comfyui.scheduler.scheduler import Scheduler
from comfyui.scheduler.view import overview
from comfyui.sidebar import sidebar
from comfyui.split_model.forwards import outcome
from comfyui.workers import settings
from comfyui.workers.hardware import claims, comfyui_gpus, gpus, survey, workflow_devices
from comfyui.workers.hardware.comfyui_gpus import Traits

CAPTURED = json.loads((pathlib.Path(__file__).parents[1] / "testdata" / "nodes.json").read_text(encoding="utf-8"))
RTX_3090 = "NVIDIA GeForce RTX 3090"
RTX_3060 = "NVIDIA GeForce RTX 3060"
RX_6800 = "AMD Radeon RX 6800"
RX_7900 = "AMD Radeon RX 7900 XTX"


def make_uuid(number):
    return f"{number:08d}-2222-3333-4444-555555555555"


def make_device(index, number=None, **changes):
    """number chooses the UUID. With 0 the device has none, so the agent reports its name in that place."""
    device = next(each for each in CAPTURED["nodes"][0]["devices"] if each["name"] == "cuda:0")
    number = index + 1 if number is None else number
    uuid = f"GPU-{make_uuid(number)}" if number else f"cuda:{index}"
    return {**device, "name": f"cuda:{index}", "uuid": uuid, **changes}


def make_lost(name, **changes):
    return {"name": name, "kind": "", "model": "", "memory": 0, "free": 0, "class": [], "lost": "it is full", **changes}


def make_node(name, *devices, **changes):
    node = CAPTURED["nodes"][0]
    cpus = [each for each in node["devices"] if each["kind"] == "cpu"]
    return {**node, "name": name, "node_name": name, "devices": [*cpus, *devices], **changes}


def make_answer(*nodes, **changes):
    return {**CAPTURED, "nodes": list(nodes), **changes}


def make_traits(number, model=RTX_3090):
    return Traits("cuda", model, make_uuid(number))


def make_prompt(class_name, **inputs):
    """Node 9 is its output."""
    save = {"class_type": "SaveImage", "inputs": {"images": ["1", 0]}}
    return {"1": {"class_type": class_name, "inputs": inputs}, "9": save}


FIRST = make_traits(1)
DEN = make_node("den", make_device(0), make_device(1))


class Case(unittest.TestCase):
    def setUp(self):
        self.answer = make_answer(DEN)
        self.client = mock.Mock(get=lambda *_: copy.deepcopy(self.answer))
        self.enterContext(mock.patch.dict(os.environ, {machine.VARIABLE: "den,den-2"}))
        self.enterContext(mock.patch.object(endpoint_state, "cluster", mock.Mock(client=lambda: self.client)))
        self.enterContext(mock.patch.object(endpoint_state, "machine", machine.Machine()))
        self.enterContext(mock.patch.object(connection, "given", lambda: True))

    def list_gpus(self, *nodes, own=FIRST, choices=None, **changes):
        return gpus.list_gpus(make_answer(*nodes, **changes), choices or {}, gpus.Usage(own))

    def list_absences(self, *nodes, **options):
        return {gpu.name: gpu.absence for gpu in self.list_gpus(*nodes, **options)}

    def show_gpus(self, *numbers, hip=None, model=RTX_3090):
        """Gives ComfyUI's process the GPUs with these UUIDs. Returns a list of each GPU's reserved bytes."""
        reserved = [0] * len(numbers)
        properties = [
            types.SimpleNamespace(name=model, uuid=make_uuid(number), total_memory=24 << 30) for number in numbers
        ]
        backend = mock.patch.multiple(
            torch.cuda,
            device_count=lambda: len(numbers),
            get_device_properties=lambda device: properties[device.index],
            memory_reserved=lambda device: reserved[device.index],
        )
        self.enterContext(backend)
        self.enterContext(mock.patch.object(torch.version, "hip", hip))
        self.enterContext(mock.patch.object(mm, "get_torch_device", lambda: torch.device("cuda", 0)))
        return reserved


class Slots(Case):
    def describe(self, *rates, **changes):
        devices = (make_device(index, slot_bytes_per_second=rate) for index, rate in enumerate(rates))
        (gpu,) = self.list_gpus(make_node("den", *devices, **changes))
        return status.describe_slot(gpu)

    def test_the_check_names_both_rates_and_their_consequence(self):
        rates = "Its slot copies 25.0 GB/s, and that of ComfyUI's GPU {} GB/s."
        self.assertEqual(self.describe(13e9, 25e9), [rates.format(13.0)])
        self.assertEqual(self.describe(3.2e9, 25e9), [rates.format(3.2), status.SLOW_SLOT])
        self.assertEqual(self.describe(3.2e9, 25e9, pinnable_bytes=0), [rates.format(3.2), status.UNPINNED])

    def test_the_limit_for_unpinned_copies_equals_that_of_doctor(self):
        source = (pathlib.Path(__file__).parents[3] / "agent/diagnose/agent.go").read_text(encoding="utf-8")
        ((count, shift),) = re.findall(r"(?m)^const minPinnableBytes = (\d+) << (\d+)$", source)
        self.assertEqual(status.MIN_PINNABLE_BYTES, int(count) << int(shift))

    def test_an_unmeasured_slot_has_no_sentence(self):
        self.assertEqual(self.describe(None, None), [])


class OwnGPU(Case):
    def test_the_uuid_decides_whatever_the_number(self):
        for visible, other in (((1, 2), "den/cuda:1"), ((2,), "den/cuda:0"), ((2, 1), "den/cuda:0")):
            self.show_gpus(*visible)
            self.assertEqual(self.list_absences(DEN, own=comfyui_gpus.ComfyUIGPUs().own), {other: ""})

    def test_a_later_change_of_the_default_device_is_ignored(self):
        self.show_gpus(1, 2)
        visible = comfyui_gpus.ComfyUIGPUs()
        with mock.patch.object(mm, "get_torch_device", side_effect=AssertionError("it is slow")):
            self.assertEqual((visible.own, visible.others), (FIRST, {1: make_traits(2)}))

    def test_the_kind_of_an_amd_gpu(self):
        for options, kind in (({"hip": "6.4", "model": RX_6800}, "rocm"), ({"model": f"{RX_6800} [ZLUDA]"}, "")):
            self.show_gpus(1, **options)
            self.assertEqual(comfyui_gpus.ComfyUIGPUs().own.kind, kind)

    def test_without_uuids_only_the_model_can_decide(self):
        first = make_device(0, 0, kind="rocm", model=RX_6800)
        own = Traits("rocm", RX_6800)
        unequal = make_node("den", make_device(1, 0, kind="rocm", model=RX_7900), first)
        self.assertEqual(self.list_absences(unequal, own=own), {"den/cuda:1": ""})
        both = dict.fromkeys(("den/cuda:0", "den/cuda:1"), gpus.MAY_BE_OWN)
        equal = make_node("den", first, make_device(1, 0, kind="rocm", model=RX_6800))
        same_uuid = make_node("den", make_device(0, 1), make_device(1, 1))
        for node, traits in (
            (equal, own),
            (same_uuid, FIRST),
            (DEN, Traits("cuda", RTX_3090)),  # An old PyTorch.
            (unequal, Traits("privateuseone")),  # DirectML.
            (unequal, Traits("rocm", "AMD Radeon Graphics", make_uuid(7))),
        ):
            self.assertEqual(self.list_absences(node, own=traits), both, traits)
            switched_on = {gpu.key: True for gpu in self.list_gpus(node, own=traits)}
            self.assertEqual(self.list_absences(node, own=traits, choices=switched_on), both)

    def test_a_pc_with_one_gpu_lists_nothing(self):
        for own in (FIRST, Traits("cuda"), Traits("privateuseone"), Traits("", "ZLUDA", make_uuid(9)), None):
            self.assertEqual(self.list_gpus(make_node("den", make_device(0)), own=own), ())
        self.assertEqual(self.list_gpus(make_node("den", make_device(0, 0, kind="mps")), own=Traits("mps")), ())
        self.assertEqual(self.list_gpus(make_node("den", make_lost("cuda:0"), make_lost("cpu"))), ())

    def test_comfyui_on_the_cpu_has_none_of_two(self):
        own = comfyui_gpus.ComfyUIGPUs().own
        self.assertEqual(self.list_absences(DEN, own=own), {"den/cuda:0": "", "den/cuda:1": ""})

    def test_an_agent_that_sees_only_the_second_gpu(self):
        self.assertEqual(self.list_absences(make_node("den", make_device(0, 2))), {"den/cuda:0": ""})

    def test_a_full_own_gpu_does_not_make_the_other_one_its_own(self):
        self.assertEqual(self.list_absences(make_node("den", make_device(1), make_lost("cuda:0"))), {"den/cuda:1": ""})

    def test_two_local_agents(self):
        second = make_node("den-2", make_device(0, 2), make_device(1, 1))
        listed = self.list_gpus(DEN, second)
        absences = {gpu.name: gpu.absence for gpu in listed}
        self.assertEqual(absences, {"den/cuda:1": "", "den-2/cuda:0": "it is the same GPU as den/cuda:1"})
        self.assertEqual(listed[0].excludes, ("den-2", "den/cuda:0"))
        self.assertEqual(Household(listed).shared_excludes, ("den-2/cuda:0",))


class DirectJobs(Case):
    def test_each_gpu_that_comfyuis_pytorch_supports_gets_a_child(self):
        for own_kind, second, uuid in (
            ("cuda", make_device(1), make_uuid(2)),
            ("cuda", make_device(1, 0, model=RTX_3060), "cuda:1"),
            ("cuda", make_device(1, kind="rocm"), ""),
            ("rocm", make_device(1, kind="rocm"), make_uuid(2)),
            ("xpu", make_device(1, kind="xpu", name="xpu:1", uuid="xpu:1", model="Arc B580"), "xpu:1"),
        ):
            den = make_node("den", make_device(0, kind=own_kind), second)
            (gpu,) = self.list_gpus(den, own=FIRST._replace(kind=own_kind))
            self.assertEqual((gpu.uuid, gpu.direct_obstacle), (uuid, "" if uuid else gpus.OTHER_MAKER))

    def test_a_comfyui_on_the_cpu_gets_children_if_its_pytorch_supports_the_gpus(self):
        for cuda in ("13.0", None):
            with mock.patch.object(torch.version, "cuda", cuda):
                listed = self.list_gpus(make_node("den", make_device(0), make_device(1)), own=None)
            self.assertEqual([bool(gpu.uuid) for gpu in listed], [bool(cuda)] * 2)

    def test_a_gpu_that_other_programs_fill_is_full(self):
        for fields, is_full in (({}, False), ({"full": True}, True)):
            answer = make_answer(make_node("den", make_device(0), make_device(1, **fields)))
            (gpu,) = gpus.list_gpus(answer, {}, gpus.Usage(FIRST, (), frozenset()))
            self.assertEqual(gpu.is_full, is_full)

    def test_each_spelling_of_a_gpu_switches_it_off(self):
        answer = make_answer(make_node("den", make_device(0), make_device(1)), make_node("attic", make_device(0)))
        for gpu in gpus.list_gpus(answer, {}, gpus.Usage(FIRST)):
            for name in (gpu.key, gpu.name, gpu.path, gpu.node):
                listed = gpus.list_gpus(answer, {name: False}, gpus.Usage(FIRST))
                self.assertEqual([each.name for each in listed if not each.is_on], [gpu.name], name)
            listed = gpus.list_gpus(answer, {gpu.path: False, gpu.key: True}, gpus.Usage(FIRST))
            self.assertTrue(all(each.is_on for each in listed), "the tab's switch stores the key")

    def test_a_route_to_comfyuis_own_gpu_means_here(self):
        answer = make_answer(make_node("den", make_device(0), make_device(1)))
        own = gpus.list_own_names(answer, gpus.list_gpus(answer, {}, gpus.Usage(FIRST)))
        for name, route in (("den/cuda:0", "here"), ("den/cuda:1", "den/cuda:1"), ("den", "den")):
            stored = {"distorch.route": name, "distorch.modelRoutes": {"model": name}}
            with (
                mock.patch.object(settings.endpoint_state.cluster, "own_gpu_names", own),
                mock.patch.object(settings.user_settings, "read", return_value=stored),
            ):
                read = settings.read()
            self.assertEqual((read.route, read.model_routes), (route, (("model", route),)))

    def test_a_direct_child_is_not_taken_for_a_game(self):
        answer = make_answer(make_node("den", make_device(0), make_device(1, other_use="gpu_busy")))
        for of_children, is_on in ((frozenset(), False), (frozenset([make_uuid(2)]), True)):
            (gpu,) = gpus.list_gpus(answer, {}, gpus.Usage(FIRST, (), of_children))
            self.assertEqual(gpu.is_on, is_on)

    def test_the_tab_says_what_would_make_another_pc_faster(self):
        for fields, own, text in (
            ({"direct_jobs": "accepted"}, FIRST, ""),
            ({"direct_jobs": "not_allowed"}, None, 'Press "Allow ComfyUI jobs"'),
            ({"direct_jobs": "not_allowed"}, FIRST, 'Press "Allow ComfyUI jobs"'),
            ({"direct_jobs": "no_comfyui"}, FIRST, 'Press "Install ComfyUI"'),
            ({}, FIRST, "another version of distorch"),
        ):
            (gpu,) = self.list_gpus(make_node("attic", make_device(0, 5), **fields), own=own)
            self.assertEqual((gpu.accepts_guests, text in gpu.direct_obstacle), (not text, True))

    def test_each_kind_of_gpu_has_a_guest_for_each_kind_of_comfyui(self):
        for own in (FIRST, Traits("mps"), None):
            for kind in ("cuda", "rocm", "xpu", "mps"):
                attic = make_node("attic", make_device(0, 0, kind=kind), direct_jobs="accepted")
                (gpu,) = self.list_gpus(attic, own=own)
                self.assertTrue(gpu.accepts_guests, (own, kind))

    def test_a_cpu_has_a_guest_only_for_a_comfyui_without_a_gpu(self):
        for own in (FIRST, None):
            (gpu,) = self.list_gpus(make_node("attic", direct_jobs="accepted"), own=own)
            self.assertEqual(gpu.accepts_guests, own is None)

    def test_a_guest_is_confined_if_its_agent_says_so_and_no_self_test_has_failed(self):
        for fields, unconfined, expected in (
            ({"confines_guests": True}, (), True),
            ({"confines_guests": True}, ("attic",), False),
            ({}, (), False),
        ):
            answer = make_answer(make_node("attic", make_device(0, 5), direct_jobs="accepted", **fields))
            (gpu,) = gpus.list_gpus(answer, {}, gpus.Usage(FIRST, unconfined_guests=frozenset(unconfined)))
            self.assertEqual(gpu.confines_guests, expected)


class Listing(Case):
    def test_each_reason_reaches_the_tab(self):
        key = f"attic/GPU-{make_uuid(1)}"
        game = {"other_use": "gpu_busy"}
        paused = make_lost("cuda:0", kind="cuda", uuid=f"GPU-{make_uuid(1)}", other_use="comfyui")
        for device, changes, choices, is_on, reason in (
            (make_device(0, free=0), {}, {}, True, ""),  # Its own job fills it.
            (make_device(0), {}, {key: False}, False, "It is switched off."),
            (make_device(0, integrated=True), {}, {}, False, "It is an integrated GPU."),
            (make_device(0, integrated=True), {}, {key: True}, True, ""),
            (make_device(0, **game), {}, {}, False, "A game or another program has used it in the last minutes."),
            (make_device(0, **game), {}, {key: True}, True, ""),
            (paused, {}, {key: True}, True, "It is paused while another ComfyUI uses it."),
            (make_lost("cuda:0"), {"condition": "gpu_unused"}, {}, True, "It cannot be opened (it is full)."),
            (make_device(0, **game), {"condition": "paused"}, {}, True, "Its PC is paused."),
            (make_device(0), {"condition": "other_protocol"}, {}, True, "Its PC has another version of distorch."),
            (make_device(0), {"condition": "unreachable"}, {}, True, "The coordinator cannot reach its PC."),
            (make_device(0), {"condition": "later"}, {}, True, "Its PC cannot help now (later)."),
        ):
            scheduler = Scheduler()
            listed = self.list_gpus(make_node("attic", device, **changes), choices=choices)
            scheduler.step(0.0, events.ClusterRead(Household(listed)))
            (row,) = overview.describe(scheduler.state, overview.Texts())["gpus"]
            self.assertEqual((row["name"], row["reason"]), ("attic", reason))
            self.assertEqual((row["is_on"], row["is_used"]), (is_on, not reason))
            self.assertEqual(bool(listed[0].lost_cause), "cannot be opened" in reason)

    def test_a_pc_without_a_gpu_counts_only_in_a_cluster_without_any(self):
        self.assertEqual(self.list_absences(make_node("den"), make_node("attic")), {"attic": ""})
        self.assertEqual(self.list_absences(DEN, make_node("attic"))["attic"], gpus.NO_GPU)

    def test_a_pc_without_a_gpu_holds_a_model_only_if_a_plan_has_reserved_memory(self):
        """Its guest runs the setup's test only while the agent holds no model."""
        for free, expected in ((8 << 30, False), (7 << 30, True)):
            node = make_node("attic", direct_jobs="accepted")
            node["devices"] = [{**node["devices"][0], "memory": 8 << 30, "free": free}]
            (pc,) = self.list_gpus(node, own=None)
            self.assertEqual(pc.holds_agents_model, expected)

    def test_keys_are_unique_and_survive_renumbering(self):
        def list_keys(*devices):
            return [gpu.key for gpu in self.list_gpus(make_node("attic", *devices))]

        for first, second in (({"number": 1}, {"number": 2}), ({"number": 0}, {"number": 0, "model": RTX_3060})):
            keys = list_keys(make_device(0, **first), make_device(1, **second))
            self.assertEqual(len(set(keys)), 2)
            self.assertEqual(list_keys(make_device(0, **second), make_device(1, **first)), keys[::-1])
        for number in (0, 1):
            listed = self.list_gpus(make_node("attic", make_device(0, number), make_device(1, number)))
            self.assertEqual((len({gpu.key for gpu in listed}), len({gpu.identity for gpu in listed})), (2, 2))

    def test_a_gpu_stays_off_when_an_update_changes_its_key(self):
        (before,) = self.list_gpus(make_node("attic", make_device(0, 0)))
        after = self.list_absences(make_node("attic", make_device(0)), choices={before.key: False})
        self.assertEqual(after, {"attic": gpus.SWITCHED_OFF})

    def test_a_pc_gains_a_gpu(self):
        (before,) = self.list_gpus(make_node("attic", make_device(0, 1)))
        household = Household(self.list_gpus(make_node("attic", make_device(0, 2, memory=1), make_device(1, 1))))
        after = household.resolve("attic")
        self.assertEqual((after.name, after.key, after.identity), ("attic/cuda:1", before.key, before.identity))
        self.assertEqual(household.resolve("attic/cuda:0").excludes, ("attic/cuda:1",))
        self.assertIs(Household((before,)).resolve("attic/cuda:0"), before)
        self.assertIsNone(household.resolve("attic/cuda:2"))

    def test_a_lost_gpu_keeps_its_key_and_identity(self):
        before = make_answer(make_node("attic", make_device(0), make_device(1)))
        self.answer = make_answer(make_node("attic", make_device(1), make_lost("cuda:0")))
        listings = (gpus.list_gpus(answer, {}, gpus.Usage()) for answer in (before, gpus.read_nodes(before)))
        self.assertEqual(*([(gpu.name, gpu.key, gpu.identity, gpu.excludes) for gpu in each] for each in listings))

    def test_the_excludes_that_name_a_deployment_do_not_depend_on_other_gpus(self):
        den = make_node("den", make_device(0), make_device(1), make_device(2))
        attic = make_node("attic", make_device(0))
        off = {gpu.key: False for gpu in self.list_gpus(den, attic) if gpu.name != "den/cuda:1"}
        for listed in (
            self.list_gpus(den, attic),
            self.list_gpus(den, attic, choices=off),
            self.list_gpus(den, absent=[{"name": "attic", "seconds": 5, "measuring": False}]),
            self.list_gpus(make_node("den", make_device(1), make_device(2), make_lost("cuda:0")), attic),
        ):
            self.assertEqual(Household(listed).find("den/cuda:1").excludes, ("attic", "den/cuda:0", "den/cuda:2"))


class StoredChecks(Case):
    def open_store(self, *numbers):
        """Returns a store with a failure as the last release wrote it, for a PC with these GPUs."""
        device = make_device(0)
        pc = {
            "name": "attic",
            "device": ", ".join(f"{RTX_3090} GPU-{make_uuid(number)}" for number in numbers),
            "driver": device.get("driver", ""),
            "version": " ".join([DEN["version"], *sorted(device["class"])]),
        }
        failure = {"pc": pc, "model": "m", "revision": "1", "source": "automatic", "has_passed": False, "error": 9.0}
        path = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()), store.FILE)
        path.write_text(json.dumps({"outcomes": [{**failure, "time": 1.0, "is_overridden": False}]}), encoding="utf-8")
        return store.Store(str(path))

    def test_a_failure_follows_its_gpus_when_the_pc_gains_one(self):
        devices = make_device(0, 3), make_device(1, 1), make_device(2, 2)
        listed = self.list_gpus(make_node("attic", *devices))
        self.assertEqual(list(map(self.open_store(1).is_excluded, listed)), [False, True, False])
        self.assertEqual(list(map(self.open_store(1, 2).is_excluded, listed)), [False, True, True])

    def test_an_update_ends_a_failure(self):
        for numbers in ((1,), (1, 2)):
            for driver, version in (("999", DEN["version"]), (make_device(0)["driver"], "9")):
                node = make_node("attic", make_device(0, driver=driver), version=version)
                self.assertFalse(self.open_store(*numbers).is_excluded(*self.list_gpus(node)))
        self.assertFalse(Identity("attic", "a, b", "", "1").includes(Identity("cellar", "a", "", "1")))


class LeftOutOfDeployments(Case):
    ATTIC = make_node("attic", make_device(0, 5))
    REPAIRED = make_node("attic", make_device(0, 5, driver="999"))

    def setUp(self):
        super().setUp()
        self.store = store.Store(os.path.join(self.enterContext(tempfile.TemporaryDirectory()), store.FILE))
        self.enterContext(mock.patch.object(exclusions, "open_store", lambda: self.store))
        self.exclusions = exclusions.Exclusions()

    def record(self, node, has_passed=False):
        (gpu,) = self.list_gpus(node)
        self.store.record(store.Outcome(gpu.identity, "", "", "built-in", has_passed, 0.0, 1.0))

    def list_excluded(self, *nodes):
        """attic is absent unless it is among nodes."""
        is_present = any(node["name"] == "attic" for node in nodes)
        self.answer = make_answer(*nodes, absent=[] if is_present else [{"name": "attic"}])
        return self.exclusions.list_gpus()

    def test_the_only_gpu_that_this_pcs_agent_lists(self):
        den = make_node("den", make_device(1))
        self.record(den)
        self.assertEqual(self.list_excluded(den), ["den/cuda:1"])

    def test_an_absent_pc_until_it_was_seen_repaired(self):
        self.record(self.ATTIC)
        self.assertEqual([self.list_excluded(DEN), self.list_excluded(self.ATTIC)], [["attic"]] * 2)
        self.list_excluded(make_node("attic", make_lost("cuda:0")))
        self.assertEqual(self.list_excluded(DEN), ["attic"], "a lost GPU proves no repair")
        self.assertEqual([self.list_excluded(self.REPAIRED), self.list_excluded(DEN)], [[]] * 2)
        self.record(self.REPAIRED)
        self.assertEqual(self.list_excluded(DEN), ["attic"])

    def test_an_absent_pc_until_the_failed_gpu_passes_with_other_software(self):
        self.record(self.ATTIC)
        self.record(make_node("attic", make_device(1, 6)), has_passed=True)
        self.assertEqual(self.list_excluded(DEN), ["attic"])
        self.record(self.REPAIRED, has_passed=True)
        self.assertEqual(self.list_excluded(DEN), [])


class Workflows(unittest.TestCase):
    def test_the_gpus_that_a_node_chooses(self):
        distorch2 = "UNETLoaderDisTorch2MultiGPU"
        for class_name, inputs, expected in (
            ("VAELoaderMultiGPU", {"device": "cuda:1"}, {1}),
            ("VAELoaderMultiGPU", {"device": "cuda:0"}, set()),
            ("SelectCLIPDevice", {"device": "gpu:2"}, {2}),
            ("SelectCLIPDevice", {"device": "gpu:7"}, set()),
            (distorch2, {"compute_device": "cuda:0", "donor_device": "xpu:1", "virtual_vram_gb": 4.0}, {1}),
            (distorch2, {"donor_device": "cuda:1", "virtual_vram_gb": 0.0}, set()),
            (distorch2, {"expert_mode_allocations": "cuda:0,2gb;cuda:2,25%;cpu,*"}, {2}),
            (distorch2, {"expert_mode_allocations": ["2", 0]}, {1}),
            ("UnetLoaderGGUFDisTorchMultiGPU", {"use_other_vram": True}, {1, 2}),
            ("UnetLoaderGGUFDisTorchMultiGPU", {"use_other_vram": False}, set()),
            ("MultiGPU_WorkUnits", {"max_gpus": 1}, set()),
            ("MultiGPU_WorkUnits", {"max_gpus": 2, "model": ["1", 0]}, {1}),
            ("MultiGPU_WorkUnits", {"max_gpus": ["4", 0]}, {1, 2}),
            ("MultiGPU_WorkUnits", {"max_gpus": 2, "model": ["3", 0]}, set()),
            ("DistorchLoadDiffusionModel", {"allocation": "cuda:1,*"}, set()),
            ("CLIPTextEncode", {"text": "a sign that says cuda:1", "device": ["missing", 0]}, set()),
        ):
            prompt = make_prompt(class_name, **inputs)
            prompt["2"] = {"class_type": "PrimitiveString", "inputs": {"value": "cuda:1,1gb"}}
            prompt["3"] = {"class_type": "DistorchLoadDiffusionModel", "inputs": {}}
            prompt["4"] = {"class_type": "Count", "inputs": {}}
            prompt["unused"] = {"class_type": "VAELoaderMultiGPU", "inputs": {"device": "cuda:2"}}
            self.assertEqual(set(workflow_devices.find_chosen(prompt, ["9"], {1, 2})), expected, (class_name, inputs))


class Claims(Case):
    def setUp(self):
        super().setUp()
        self.reserved = self.show_gpus(2, 1)  # ComfyUI's cuda:1 is the agent's cuda:0.
        self.queue = types.SimpleNamespace(mutex=threading.RLock(), queue=[], currently_running={})
        self.dispatcher = dispatcher.Dispatcher(self.queue, mock.Mock(list_excluded=lambda _: ()))
        self.prompt = make_prompt("VAELoaderMultiGPU", device="cuda:1")
        self.entry = (0, "id", self.prompt, {}, ["9"], {})
        self.enterContext(mock.patch.multiple(claims, RETRY_SECONDS=0, VACATE_SECONDS=case.HANG_SECONDS))

    def read_gpu(self):
        (gpu,) = self.dispatcher.read_household().gpus
        return gpu

    def begin(self, prompt):
        self.queue.currently_running = {0: (0, "id", prompt, {}, ["9"], {})}
        self.dispatcher.vacate_claimed_gpus(types.SimpleNamespace(prompt=prompt, outputs=["9"]))

    def occupy(self, is_occupied=True, **changes):
        device = make_device(0, free=0) if is_occupied else make_device(0)
        self.answer = make_answer(make_node("den", device, make_device(1)), **changes)

    def test_a_waiting_prompt_claims_its_gpu_without_a_new_reading(self):
        poller = self.dispatcher.poller
        poller.survey.read_nodes(0.0)
        self.assertEqual(poller._read_cluster().others, ("den/cuda:0",))
        self.queue.queue.append(self.entry)
        household = poller._read_cluster()
        self.assertEqual((household.others, household.shared_excludes), ((), ("den/cuda:0",)))
        self.assertEqual(household.gpus[0].absence, "node 1 (VAELoaderMultiGPU) of a running or queued prompt uses it")
        self.queue.queue.clear()
        self.assertEqual(poller._read_cluster().others, ("den/cuda:0",))

    def test_held_memory_claims_a_gpu(self):
        self.answer = make_answer(make_node("den", make_device(0, other_use="gpu_busy"), make_device(1)))
        self.reserved[1] = 1 << 30
        self.assertEqual((self.read_gpu().absence, self.read_gpu().is_on), (claims.HOLDS_MEMORY, True))
        self.occupy(False)
        self.reserved[1] = 32 << 20
        self.assertEqual(self.read_gpu().absence, "")
        dynamic = types.SimpleNamespace(load_device=torch.device("cuda", 1), loaded_size=lambda: 1 << 30)
        with mock.patch.object(mm, "loaded_models", lambda: [None, dynamic]):
            self.assertEqual(self.read_gpu().absence, claims.HOLDS_MEMORY)

    def measure_by_name(self):
        """Each file has as many GiB as its name says."""

        def measure(*nodes):
            names = {value for node in nodes for value in node["inputs"].values() if str(value).endswith(".sft")}
            return sum(int(name.removesuffix(".sft")) << 30 for name in names)

        self.enterContext(mock.patch.object(claims.files, "measure_models", measure))

    def make_workflow(self, model_gib, class_name="VAELoaderMultiGPU", **choice):
        prompt = make_prompt(class_name, name="1.sft", **choice or {"device": "cuda:1"})
        prompt["9"]["inputs"]["model"] = ["2", 0]
        return {**prompt, "2": {"class_type": "UNETLoader", "inputs": {"unet_name": f"{model_gib}.sft"}}}

    def test_a_gpu_with_only_a_vae_takes_direct_jobs_once_it_has_been_emptied(self):
        self.measure_by_name()
        self.answer = make_answer(make_node("den", make_device(0, other_use="gpu_busy"), make_device(1)))
        self.queue.queue.append((0, "id", self.make_workflow(13), {}, ["9"], {}))
        self.assertIn("(VAELoaderMultiGPU) of a running or queued prompt", self.read_gpu().absence)
        self.begin(self.make_workflow(13))
        household = self.dispatcher.read_household()
        self.assertEqual((household.others, household.shared_excludes), (("den/cuda:0",),) * 2)
        self.occupy()
        self.assertIn("VAELoaderMultiGPU", self.read_gpu().absence, "the agent's model takes that memory")

    def test_a_shared_gpu_keeps_its_child_between_two_prompts(self):
        self.measure_by_name()
        self.begin(self.make_workflow(2))
        self.queue.currently_running = {}
        self.assertEqual((self.read_gpu().absence, self.read_gpu().is_claimed), ("", True))
        self.assertFalse(self.dispatcher.claims.begin_prompt(self.make_workflow(3), ["9"]))
        self.begin(make_prompt("VAELoader"))
        self.assertFalse(self.read_gpu().is_claimed)

    def test_unloading_the_models_ends_the_claim_of_the_latest_prompt(self):
        self.measure_by_name()
        self.begin(self.make_workflow(2))
        self.queue.currently_running = {}
        self.assertTrue(self.read_gpu().is_claimed)
        self.assertFalse(self.dispatcher.request_free({"unload_models": True}))
        self.assertFalse(self.read_gpu().is_claimed)

    def test_a_gpu_is_shared_only_while_it_holds_the_models_of_each_prompt(self):
        self.measure_by_name()
        self.begin(self.make_workflow(13))
        self.queue.queue.append((0, "id", make_prompt("UNETLoader", unet_name="15.sft"), {}, ["9"], {}))
        self.assertIn("VAELoaderMultiGPU", self.read_gpu().absence)
        self.queue.queue.clear()
        self.assertEqual(self.read_gpu().absence, "")
        loaded = types.SimpleNamespace(load_device=torch.device("cuda", 1), loaded_size=lambda: 2 << 30)
        with mock.patch.object(mm, "loaded_models", lambda: [loaded]):
            self.assertIn("VAELoaderMultiGPU", self.read_gpu().absence)

    def test_only_a_whole_vae_or_encoder_leaves_its_gpu_to_a_child(self):
        self.measure_by_name()
        for class_name, choice, is_shared in (
            ("SelectCLIPDevice", {"device": "gpu:1"}, True),
            ("CheckpointLoaderAdvancedMultiGPU", {"vae_device": "cuda:1", "unet_device": "cuda:0"}, True),
            ("CheckpointLoaderAdvancedMultiGPU", {"vae_device": "cuda:1", "unet_device": "cuda:1"}, False),
            ("CLIPLoaderMultiGPU", {"device": "cuda:1"}, True),
            ("CLIPLoaderDisTorch2MultiGPU", {"donor_device": "cuda:1", "virtual_vram_gb": 2}, False),
            ("VAELoaderMultiGPU", {"device": "cuda:1"}, True),
            ("MultiGPU_WorkUnits", {"max_gpus": 2}, False),
        ):
            with self.subTest(choice), mock.patch.object(claims, "vacate") as vacate:
                self.begin(self.make_workflow(2, class_name, **choice))
                self.assertEqual(self.read_gpu().absence == "", is_shared)
                self.assertTrue(is_shared or vacate.called, "the child must leave before this prompt")

    def test_a_changed_default_claims_a_gpu(self):
        with mock.patch.object(mm, "get_torch_device", lambda: torch.device("cuda", 1)):
            self.begin(make_prompt("VAELoader"))
        self.assertEqual((self.read_gpu().name, self.read_gpu().absence), ("den/cuda:0", claims.IS_DEFAULT))

    def test_models_leave_after_the_job_has_ended_and_before_the_prompt(self):
        self.occupy()
        steps = []
        has_job = iter((True, True, False))

        def may_have_job(names):
            steps.append(names)
            return next(has_job)

        def free(*request):
            steps.append(request[:3])
            self.occupy(len(steps) < 5)  # The coordinator skips the model at first.

        self.client.send = free
        with mock.patch.object(self.dispatcher, "_may_have_job", may_have_job):
            self.begin(self.prompt)
            self.occupy()
            self.begin(self.prompt)  # No job has run in between.
        request = ("POST", "/v1/free", {"devices": ["den/cuda:0"], "free_memory": True})
        self.assertEqual(steps, [["den/cuda:0"]] * 3 + [request] * 2)

    def test_evicted_models_leave_although_the_gpu_is_listed_as_free(self):
        self.occupy(False)
        self.assertEqual(claims.free_agents_models(lambda: [self.read_gpu()], ["den/cuda:0"], threading.Event()), [])
        body = {"devices": ["den/cuda:0"], "free_memory": True}
        self.client.send.assert_called_once_with("POST", "/v1/free", body, claims.FREE_SECONDS)

    def test_a_gpu_is_emptied_again_after_its_claim_has_lapsed(self):
        claimed = self.dispatcher.claims
        self.assertEqual([claimed.begin_prompt(self.prompt, self.entry[4]) for _ in range(2)], [True, False])
        self.assertEqual(claimed.read_usage().claims, ())
        self.assertTrue(claimed.begin_prompt(self.prompt, self.entry[4]))

    def test_the_prompt_waits_until_the_core_knows_of_the_claim(self):
        self.dispatcher.poller.survey.read_nodes(0.0)
        self.dispatcher.poller._read_cluster()
        self.queue.queue.append(self.entry)
        self.assertTrue(self.dispatcher._may_have_job(["den/cuda:0"]))
        self.dispatcher.poller._read_cluster()
        self.assertFalse(self.dispatcher._may_have_job(["den/cuda:0"]))

    def test_an_ordinary_prompt_sends_nothing(self):
        self.client.get = mock.Mock()
        self.begin(make_prompt("VAELoaderMultiGPU", device="cuda:0"))
        self.assertEqual((self.client.get.called, self.client.send.called), (False, False))

    def test_a_model_that_stays_or_an_error_does_not_stop_the_prompt(self):
        for error, text in ((None, "is still there"), (ClusterError("no answer"), "no answer")):
            self.occupy()
            self.client.send.side_effect = error
            self.begin(make_prompt("VAELoader"))
            with self.assertLogs("distorch", "WARNING") as logs:
                self.begin(self.prompt)
            self.assertIn(text, logs.output[0])

    def test_no_request_follows_the_timeout(self):
        self.occupy()
        may_answer = threading.Event()
        self.client.get = lambda *_: may_answer.wait(case.HANG_SECONDS) and self.answer
        with mock.patch.object(claims, "VACATE_SECONDS", 0), self.assertLogs("distorch", "WARNING"):
            self.begin(self.prompt)
            may_answer.set()
            case.join_threads("distorch-vacate")
        self.client.send.assert_not_called()


class Shares(Case):
    def record(self, *devices):
        self.household = Household(survey.Survey().read_gpus_now({}, gpus.Usage(FIRST)))
        stages = [{"node_name": "den", "device": device} for device in devices]
        run = outcome.Outcome()
        shares = [{"node_name": "den", "share": 1.0}]
        run.record({"shares": json.dumps(shares), "timing": json.dumps({"stages": stages})}, 1.0)
        return run

    def test_the_second_gpu_is_counted_apart_from_comfyuis(self):
        run = self.record("cuda:1")
        with mock.patch.object(outcome.timing, "record_sampling", return_value=None) as record:
            run.finish("flux", {}, 1)
        self.assertTrue(run.describe().startswith("den/cuda:1 100 %"), run.describe())
        summary = queues.Summary(2, 1.0, {queues.COMFYUI: 1.0, **record.call_args.args[0]}, None, "")
        shares = sidebar._describe_queue(summary, [{"name": "den", "local": True}])["shares"]
        self.assertEqual(shares, {"this GPU": 1.0, "den/cuda:1": 1.0})

    def test_the_workflow_check_sees_which_gpus_have_computed(self):
        for devices, names, has_help in (
            (["cuda:0"], ["den"], False),
            (["cuda:1", "cpu"], ["den/cuda:1"], True),
            (["cuda:0", "cuda:1"], ["den", "den/cuda:1"], True),
        ):
            self.assertEqual(self.record(*devices).list_pcs(), names)
            self.assertIs(not self.household.helper_names.isdisjoint(names), has_help)


class UnloadModels(Case):
    def press_while_the_coordinator_hangs(self, begun_prompts):
        """Returns the flags that were passed on."""
        queue = types.SimpleNamespace(get_flags=lambda reset=True: {"unload_models": True}, task_counter=3)
        may_answer = threading.Event()
        self.client.get = lambda *_: may_answer.wait(case.HANG_SECONDS)
        sent = []
        unload.follow_queue(queue, sent.append)
        with mock.patch.object(unload, "WAIT_SECONDS", 0):
            self.assertEqual((queue.get_flags(), sent), ({"unload_models": True}, []))
        queue.task_counter += begun_prompts
        may_answer.set()
        case.join_threads("distorch-unload")
        return sent

    def test_a_late_request_is_sent_while_comfyui_is_idle(self):
        self.assertEqual(self.press_while_the_coordinator_hangs(0), [{"unload_models": True}])

    def test_a_late_request_does_not_evict_the_next_prompts_model(self):
        with self.assertLogs("distorch", "WARNING") as logs:
            self.assertEqual(self.press_while_the_coordinator_hangs(1), [])
        self.assertIn(unload.TOO_LATE, logs.output[0])
