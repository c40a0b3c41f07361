# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A worker on a GPU of any maker: its selection, its verification and its noise. All devices are doubles."""

import types
import unittest
from unittest import mock

import comfy.utils
import torch
from installation.test_single_pc import give_flags

from comfyui.comfy_internals.host import values
from comfyui.node_outputs.outputs import results
from comfyui.workers.child import launch
from comfyui.workers.child.noise import NoiseSupply, UnknownDraw
from comfyui.workers.child.questions import Questions
from comfyui.workers.processes import noise, process
from comfyui.workers.protocol import gpu_choice
from comfyui.workers.protocol.gpu_choice import CUDA, HIP, LEVEL_ZERO, ONEAPI

CPU = torch.device("cpu")
REAL_RANDN = torch.randn
SEED = 1 << 63
# This is ComfyUI's function without the case of a missing seed. It is told whether its latent is on the CPU.
SAMPLING_CODE = """
def default_noise_sampler(is_on_cpu, seed):
    generator = torch.Generator(device="cpu")
    generator.manual_seed(seed + is_on_cpu)
    return lambda: torch.randn((2, 16), generator=generator)
"""


def make_gpu(name, kind, uuid="", model=""):
    return {"name": name, "kind": kind, "model": model, "uuid": uuid}


class Selection(unittest.TestCase):
    def test_each_maker_has_its_variables(self):
        for gpu, before, changes in (
            (make_gpu("cuda:1", "cuda", "GPU-AB"), {CUDA: "0"}, {CUDA: "GPU-ab"}),
            (make_gpu("cuda:1", "cuda", "GPU-00-00"), {}, {CUDA: "1", "CUDA_DEVICE_ORDER": "PCI_BUS_ID"}),
            (make_gpu("cuda:1", "rocm", "ab"), {}, {CUDA: "1", HIP: "1"}),
            (make_gpu("cuda:1", "rocm"), {HIP: "2, 3", CUDA: "0,1"}, {CUDA: "3", HIP: "3"}),
            (make_gpu("cuda:0", "rocm"), {CUDA: "2,3"}, {CUDA: "2", HIP: "2"}),
            (make_gpu("cuda:1", "rocm"), {HIP: "2"}, {CUDA: "-1", HIP: "-1"}),
            (make_gpu("xpu:1", "xpu"), {}, {LEVEL_ZERO: "1"}),
            (make_gpu("xpu:1", "xpu"), {LEVEL_ZERO: "0,2", ONEAPI: "level_zero:gpu"}, {LEVEL_ZERO: "2"}),
            (make_gpu("xpu:0", "xpu"), {ONEAPI: "level_zero:1,2"}, {ONEAPI: "level_zero:1"}),
            (make_gpu("mps", "mps"), {}, {}),
        ):
            with self.subTest(gpu=gpu, before=before):
                environment = dict(before)
                gpu_choice.select(gpu, environment)
                self.assertEqual(environment, {**before, **changes})

    def test_a_child_does_not_inherit_comfyuis_choice(self):
        give_flags(self, cuda_device="1", oneapi_device_selector="level_zero:1")
        own = {CUDA: "1", HIP: "1", ONEAPI: "level_zero:1"}
        self.assertEqual(process._make_environment(own, make_gpu("cuda:0", "rocm"))[HIP], "0")
        environment = process._make_environment(own, make_gpu("xpu:0", "xpu"))
        self.assertEqual((environment[LEVEL_ZERO], ONEAPI in environment), ("0", False))


class Verification(unittest.TestCase):
    def open(self, device_type, **properties):
        read = lambda _: types.SimpleNamespace(**properties)  # noqa: E731
        self.enterContext(mock.patch.object(getattr(torch, device_type), "get_device_properties", read, create=True))
        return torch.device(device_type)

    def test_only_the_wanted_gpu_passes(self):
        self.enterContext(mock.patch.object(torch.version, "hip", "7.2"))
        for wanted, device_type, properties, passes in (
            (make_gpu("cuda:1", "rocm", "ab", "RX"), "cuda", {"uuid": "AB", "name": "Radeon RX"}, True),
            (make_gpu("cuda:1", "rocm", "ab", "RX"), "cuda", {"uuid": "cd", "name": "RX"}, False),
            (make_gpu("cuda:1", "rocm", "00-00", "RX"), "cuda", {"uuid": "00-00", "name": "RX"}, True),
            (make_gpu("cuda:1", "cuda", "", "RX"), "cuda", {"name": "RX"}, False),
            (make_gpu("cuda:1", "cuda", "ab", "RTX"), "cuda", {"name": "RTX"}, False),
            (make_gpu("xpu:1", "xpu", "", "Arc B580"), "xpu", {"name": "Arc B580"}, True),
            (make_gpu("xpu:1", "xpu", "", "Arc B580"), "xpu", {"name": "UHD 770"}, False),
            (make_gpu("mps", "mps", "", "mps"), "mps", {}, True),
            (make_gpu("mps", "mps", "", "mps"), "cpu", {}, False),
        ):
            with self.subTest(wanted=wanted, properties=properties):
                self.assertEqual(not gpu_choice.find_mismatch(wanted, self.open(device_type, **properties), ""), passes)

    def test_comfyuis_own_gpu_never_passes(self):
        wanted = make_gpu("xpu:1", "xpu", "", "Arc B580")
        own = gpu_choice.identify(self.open("xpu", name="Arc B580", pci_bus_id=3))
        self.assertIn("ComfyUI's own GPU", gpu_choice.find_mismatch(wanted, torch.device("xpu"), own))
        self.assertEqual(gpu_choice.find_mismatch(wanted, self.open("xpu", name="Arc B580", pci_bus_id=4), own), "")

    def test_a_mismatch_ends_the_start(self):
        self.open("cpu", uuid="GPU-AB")
        setup = {"package": "comfyui.workers", "comfyuis_gpu": "", "gpu": make_gpu("cuda:1", "cuda", "ab")}
        launch.verify_gpu(setup)
        self.assertRaises(launch.GPUError, launch.verify_gpu, {**setup, "gpu": make_gpu("cuda:1", "cuda", "cd")})
        self.assertRaises(launch.GPUError, launch.verify_gpu, {**setup, "comfyuis_gpu": "GPU-AB"})


class OtherGenerator(torch._C.Generator):
    """A generator of another kind of device. It gives other numbers, and refuses the CPU's state."""

    def manual_seed(self, seed):
        return super().manual_seed(seed + 1000)

    def get_state(self):
        return torch.cat([super().get_state(), torch.ones(1, dtype=torch.uint8)])

    def set_state(self, state):
        return super().set_state(state[:-1].clone())


class NoiseBySeed(unittest.TestCase):
    """The CPU stands for the worker's GPU."""

    def supply(self, comfyuis_kind):
        generator_class = torch._C.Generator if comfyuis_kind == "cpu" else OtherGenerator
        comfyui = noise.Noise(CPU, None)

        def send(request, data):
            with mock.patch.multiple(torch, randn=REAL_RANDN, Generator=generator_class):
                comfyui.answer(request, data, questions.receive)

        questions = Questions(send)
        with mock.patch.object(gpu_choice, "find_kind", return_value="xpu"):
            return NoiseSupply(questions.draw, comfyuis_kind=comfyuis_kind)

    def test_interleaved_generators_draw_what_comfyui_would(self):
        def draw(generator_class):
            first, second = (generator_class().manual_seed(seed) for seed in (7, 7))
            drawn = [torch.randn(size, generator=each) for size, each in ((32, first), (48, second), (20, first))]
            drawn += [torch.randn(16, generator=second), torch.randn(16, generator=first.manual_seed(8))]
            return torch.cat(drawn)

        with self.supply("mps").supplying():
            drawn = draw(torch.Generator)
        self.assertTrue(drawn.equal(draw(OtherGenerator)))

    def test_the_global_generator_continues_in_the_next_node(self):
        supply = self.supply("mps")
        with supply.supplying():
            torch.manual_seed(3)
            drawn = [torch.randn(32)]
        with supply.supplying():
            drawn.append(torch.randn_like(drawn[0]))
        generator = OtherGenerator().manual_seed(3)
        self.assertTrue(all(each.equal(torch.randn(32, generator=generator)) for each in drawn))

    def test_comfyuis_generator_continues_as_if_it_had_run_the_node(self):
        for count in (0, 2):
            supply = self.supply("cuda")
            alone = OtherGenerator().manual_seed(SEED)
            with supply.supplying():
                torch.manual_seed(SEED)
                for _ in range(count):
                    torch.randn(32)
                    REAL_RANDN(32, generator=alone)
            sent = supply.read_generators()
            self.assertTrue(values.is_data(sent))
            with (
                mock.patch("comfy.model_management.get_torch_device", return_value=torch.device("cuda")),
                mock.patch.object(torch, "Generator", lambda _: OtherGenerator()),
                mock.patch.object(torch.cuda, "set_rng_state") as set_state,
            ):
                results.set_generators(results.resolve_counterpart(sent))
            self.assertTrue(set_state.call_args.args[0].equal(alone.get_state()), count)

    def test_a_comfyui_on_the_cpu_gets_no_state_of_a_gpu(self):
        supply = self.supply("cpu")
        supply._device = torch.device("mps")
        with mock.patch.object(results, "read_generators", return_value={"cpu": b"1", "mps": b"2"}):
            self.assertEqual(results.resolve_counterpart(supply.read_generators()), {"cpu": b"1"})

    def test_a_sampler_gets_the_seed_that_comfyuis_device_would_choose(self):
        module = {"__name__": "comfy.k_diffusion.sampling", "torch": torch}
        exec(compile(SAMPLING_CODE, comfy.utils.__file__, "exec"), module)
        for kind, generator in (("cpu", torch.Generator().manual_seed(8)), ("cuda", OtherGenerator().manual_seed(7))):
            with self.supply(kind).supplying():
                sample = module["default_noise_sampler"](False, 7)
                drawn = [sample(), sample()]
            self.assertTrue(all(each.equal(torch.randn(2, 16, generator=generator)) for each in drawn), kind)

    def test_for_a_comfyui_on_the_cpu_a_generator_of_a_pack_is_refused(self):
        module = {"__name__": "samplers", "torch": torch}
        exec(compile(SAMPLING_CODE.replace("default_", "own_"), "/custom_nodes/samplers.py", "exec"), module)
        with self.assertRaises(UnknownDraw), self.supply("cpu").supplying():
            module["own_noise_sampler"](False, 7)()

    def test_for_a_comfyui_on_the_cpu_a_global_seed_or_draw_of_a_pack_is_refused(self):
        module = {"__name__": "samplers", "torch": torch}
        code = "seed = lambda is_on_cpu: torch.manual_seed(7 + is_on_cpu)\ndraw = lambda: torch.randn(32)"
        exec(compile(code, "/custom_nodes/samplers.py", "exec"), module)
        supply = self.supply("cpu")
        with supply.supplying():
            module["seed"](False)
        with self.assertRaises(UnknownDraw), supply.supplying():
            torch.randn(32)
        with supply.supplying():
            torch.manual_seed(7)
            torch.randn(32)
        with self.assertRaises(UnknownDraw), supply.supplying():
            module["draw"]()

    def test_for_a_comfyui_on_the_cpu_global_draws_continue_after_the_first_noise(self):
        torch.manual_seed(3)
        expected = [torch.randn(32) for _ in range(3)]
        own = torch.Generator()
        supply = self.supply("cpu")
        supply._default = mock.Mock(get_state=own.get_state)  # The GPU has a global generator of its own.
        torch.manual_seed(3)
        drawn = [torch.randn(32)]
        with mock.patch.object(torch, "randn", lambda size: REAL_RANDN(size, generator=own)), supply.supplying():
            drawn += [torch.randn(32), torch.randn(32)]
        self.assertTrue(torch.cat(drawn).equal(torch.cat(expected)))

    def test_a_draw_that_no_seed_repeats_is_refused(self):
        used = torch.Generator().manual_seed(1)
        torch.randn(32, generator=used)
        for draw in (lambda: torch.randn(32, generator=used), lambda: torch.randn_like(torch.empty(4, 8).T)):
            with self.assertRaises(UnknownDraw), self.supply("mps").supplying():
                draw()

    def test_a_mac_draws_only_on_the_execution_thread(self):
        thread, send = mock.Mock(), mock.Mock()
        request = {"call": 1, "function": "randn", "shape": [4], "seed": 1, "dtype": "float32"}
        noise.Noise(torch.device("mps"), thread).answer(request, b"", send)
        self.assertEqual((thread.submit.call_count, send.call_count), (1, 0))
