# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Use this PC's GPUs: when the tab offers it, which GPUs the manager sees, and what the tab says about a single PC."""

import os
import sys
import types
import unittest
from unittest import mock

import torch

from comfyui.cluster import connection
from comfyui.comfy_internals.host import user_settings
from comfyui.gain import queues
from comfyui.setup import program, readiness_screen, screens, supervisor, switch, visibility
from comfyui.setup.visibility import ASCEND, CUDA, HIP, ONEAPI
from comfyui.sidebar import sidebar
from installation import test_setup


def give_flags(test, **flags):
    arguments = types.SimpleNamespace(args=types.SimpleNamespace(**flags))
    test.enterContext(mock.patch.dict(sys.modules, {"comfy.cli_args": arguments}))


class Offer(test_setup.Archive):
    def list_actions(self):
        return [(action["id"], action.get("style", "")) for action in self.supervisor.describe()["screen"]["actions"]]

    def test_one_gpu_has_no_offer(self):
        self.assertEqual(self.list_actions(), [("add-pc", "primary"), ("share-gpu", "")])
        self.assertEqual(self.supervisor.click(screens.USE_GPUS, "")["error"], supervisor.STALE)
        self.begin(test_setup.reply("ready", screens.USE_GPUS, "add-pc", role="first"))
        self.assertEqual(self.list_actions(), [("add-pc", "")])
        self.count_gpus.assert_called_once()

    def test_one_click_reaches_a_manager_that_sees_all_gpus(self):
        self.count_gpus.return_value = 2
        give_flags(self, cuda_device="1")
        self.enterContext(mock.patch.dict(os.environ, {CUDA: "1"}))
        self.assertEqual(self.list_actions(), [(screens.USE_GPUS, "primary"), ("add-pc", ""), ("share-gpu", "")])
        self.assert_screen("new", "only this PC can connect")
        self.supervisor.step(supervisor.Click(screens.USE_GPUS))
        self.poll(test_setup.reply("new", screens.USE_GPUS), {screens.USE_GPUS: self.ready(pairings=1)})
        self.assertTrue(connection.given() and user_settings.read()[switch.USE_OTHER_PCS])
        self.assertEqual((self.root / "visible").read_text(), "all")
        self.assertEqual(os.environ[CUDA], "1", "ComfyUI's child must stay on ComfyUI's GPU")


class Visibility(unittest.TestCase):
    def test_only_the_variables_of_flags_are_removed(self):
        environment = dict.fromkeys((CUDA, HIP, ASCEND, ONEAPI, "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK"), "1")
        cases = (
            ({}, set()),
            ({"cuda_device": "1"}, {CUDA, HIP, ASCEND}),
            ({"cuda_device": 0}, {CUDA, HIP, ASCEND}),  # Older releases parse a number.
            ({"default_device": 0}, {CUDA, HIP}),
            ({"cuda_device": "all", "default_device": 1}, set()),
            ({"oneapi_device_selector": "level_zero:1"}, {ONEAPI}),
        )
        for flags, removed in cases:
            give_flags(self, **flags)
            self.assertEqual(set(environment) - set(visibility.widen(environment)), removed, flags)

    def start_on_windows(self, inherited):
        """Returns the environment of a ComfyUI on Windows, which chooses the first GPU unless the variable is set."""
        with mock.patch.dict(os.environ, {CUDA: "0", **{k.upper(): v for k, v in inherited.items()}}, clear=True):
            with mock.patch.dict(sys.modules, nt=types.SimpleNamespace(environ=inherited)):
                visibility.mark_default_of_windows()
            return dict(os.environ)

    def test_default_of_windows_is_removed_also_after_a_restart(self):
        give_flags(self)
        first = self.start_on_windows({})
        self.assertEqual(visibility.widen(first), {})
        self.assertEqual(visibility.widen(self.start_on_windows(first)), {})
        self.assertEqual(visibility.widen(self.start_on_windows({**first, CUDA: "1"})), {CUDA: "1"})

    def test_variable_of_the_user_stays_on_windows(self):
        give_flags(self)
        for name, value in ((CUDA, "0"), (CUDA.lower(), "0"), (CUDA, "")):
            self.assertEqual(visibility.widen(self.start_on_windows({name: value})), {CUDA: value})

    def test_numbers_of_the_user_select_the_gpus_that_comfyui_sees(self):
        give_flags(self)
        gpus = [types.SimpleNamespace(uuid=uuid) for uuid in ("cc", "aa")]
        cuda = {"is_initialized": lambda: True, "device_count": gpus.__len__, "get_device_properties": gpus.__getitem__}
        self.enterContext(mock.patch.multiple(torch.cuda, **cuda))
        for listed, expected in ((["GPU-aa", "GPU-bb", "GPU-cc"], "GPU-cc,GPU-aa"), (["GPU-aa"], "0,2"), ([], "0,2")):
            self.assertEqual(visibility.replace_numbers({CUDA: "0,2"}, listed.copy), {CUDA: expected})


class Counting(unittest.TestCase):
    def count(self, listed, cuda=None, hip=None):
        """listed has the program's output by the source."""

        def run(*arguments, environment):
            self.assertEqual((arguments[:2], HIP in environment), (("setup", "--print-gpus"), False))
            if arguments[2] not in listed:
                raise program.SetupError("It is blocked.", "Allow it.")
            return types.SimpleNamespace(stdout=listed[arguments[2]])

        give_flags(self, cuda_device="0")
        self.enterContext(mock.patch.dict(os.environ, {HIP: "0"}))
        with mock.patch.multiple(torch.version, cuda=cuda, hip=hip), mock.patch.object(program, "run", run):
            return program.count_gpus()

    def test_nvidias_driver_counts_hidden_gpus(self):
        listed = {"nvidia": b"GPU-aa\r\nGPU-bb\r\n"}
        self.assertEqual(self.count(listed, cuda="13.0"), 2)
        self.assertEqual(self.count(listed), 0, "a PyTorch for the CPU cannot use them")

    def test_comfyuis_pytorch_counts_the_other_gpus(self):
        self.assertEqual(self.count({"nvidia": b"GPU-aa\n", sys.executable: b"cuda:0\ncuda:2\n"}, hip="7.1"), 2)
        self.assertEqual(self.count({"nvidia": b"", sys.executable: b"cuda:0\n"}, cuda="13.0"), 1)

    def test_a_blocked_program_counts_nothing(self):
        self.assertEqual(self.count({}, cuda="13.0"), 0)


class Wording(unittest.TestCase):
    def apply(self, state, pcs=({"name": "den/cuda:1"},)):
        screen = {"state": "ready", "title": "Your GPUs are ready", "text": "", "actions": [], "single_pc": True}
        return readiness_screen.apply_readiness(screen, lambda: {"state": state, "text": "The cause.", "pcs": pcs})

    def test_gpus_are_ready_only_after_a_test_job(self):
        titles = [self.apply(state)["title"] for state in ("off", "waiting", "failed", "ready")]
        expected = ["Your GPUs are set up", "Testing your GPUs", "Your GPUs are not ready", "Your GPUs are ready"]
        self.assertEqual(titles, expected)
        self.assertEqual(self.apply("waiting", pcs=[])["title"], "No other GPU can help right now")

    def test_failure_is_not_repeated(self):
        self.assertEqual(self.apply("waiting")["text"], "The cause.")
        self.assertNotIn("The cause.", self.apply("failed")["text"])

    def test_shares_tell_the_gpus_of_this_pc_apart(self):
        machines = [{"name": "den", "local": True}]
        for other in ("den/cuda:1", "attic/cuda:1"):
            fields = {"prompts": 3, "seconds": 9.0, "alone_seconds": None, "obstacle": "", "shares": {"": 2, other: 1}}
            queue = mock.Mock(queues.Summary, **fields)
            self.assertEqual(sidebar._describe_queue(queue, machines)["shares"], {"this GPU": 2, other: 1})
