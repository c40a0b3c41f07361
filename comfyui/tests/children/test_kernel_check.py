# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The built-in check finds wrong kernels, and accepts those that only round differently. The CPU stands for a GPU."""

import math
import queue
import random
import unittest
from unittest import mock

import comfy.ldm.modules.attention
import comfy.model_management
import numpy
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map_only

from comfyui.workers.child import kernel_check

CPU = torch.device("cpu")
TYPES = (torch.float32, torch.float16, torch.bfloat16, kernel_check.FP8)
PRODUCTS = ("mm", "addmm", "convolution", "_scaled_mm")


class GPU(TorchDispatchMode):
    """Computes in float32, and changes each product before rounding it. The references in float64 stay right."""

    def __init__(self, change, dtypes=TYPES, operations=PRODUCTS):
        super().__init__()
        self.change = change
        self.dtypes = dtypes
        self.operations = operations

    def __torch_dispatch__(self, op, types, args=(), kwargs=None):
        name = op.overloadpacket.__name__
        if not any(name == each or each == "attention" and each in name for each in self.operations):
            return op(*args, **kwargs or {})
        dtype = args[0].dtype
        if dtype == torch.float64:
            return op(*args, **kwargs or {})
        wide = tree_map_only(torch.Tensor, torch.Tensor.float, args)
        exact = wide[0] @ wide[1] if name == "_scaled_mm" else op(*wide, **kwargs or {})
        first, *rest = exact if isinstance(exact, tuple) else (exact,)
        rounded_type = torch.bfloat16 if dtype == kernel_check.FP8 else dtype
        result = (self.change(first, rounded_type) if dtype in self.dtypes else first).to(rounded_type)
        return (result, *rest) if rest else result


def truncate(values, dtype):
    """Rounds towards zero. float32 keeps the bits of TF32."""
    dropped_bits = 16 if dtype == torch.bfloat16 else 13
    return (values.view(torch.int32) & -(1 << dropped_bits)).view(torch.float32)


def add_noise(values, size):
    return values + size * values.std() * torch.randn(values.shape, generator=torch.Generator().manual_seed(1))


class Kernels(unittest.TestCase):
    def setUp(self):
        self.enterContext(mock.patch.object(kernel_check, "list_types", return_value=list(TYPES)))
        self.kernels = kernel_check.Kernels(CPU)

    def find_layer(self, *args, **kwargs):
        with GPU(*args, **kwargs):
            fault = self.kernels.find_fault()
        return fault and fault["layer"]

    def test_a_gpu_without_float64_and_fp8_is_checked_in_its_other_types(self):
        device = object()
        kernels = kernel_check.Kernels(device)
        move = torch.Tensor.to
        refused = set()

        def move_to_gpu(tensor, target):
            if target is device and tensor.dtype in (torch.float64, kernel_check.FP8):
                refused.add(tensor.dtype)
                raise TypeError(f"this device has no {tensor.dtype}")
            return tensor if target is device else move(tensor, target)

        for factor, layer in ((1.0, None), (1.1, "the encoder's matrix product in bfloat16")):
            with mock.patch.object(torch.Tensor, "to", move_to_gpu):
                with GPU(lambda values, _, factor=factor: factor * values, [torch.bfloat16]):
                    fault = kernels.find_fault()
            self.assertEqual((fault and fault["layer"], refused), (layer, {kernel_check.FP8}))

    def test_an_error_of_one_percent_in_all_products_is_found(self):
        for factor in (1.01, 0.99, -1.0):
            with GPU(lambda values, _, factor=factor: factor * values):
                fault = self.kernels.find_fault()
            self.assertEqual(fault["layer"], "the encoder's matrix product in float32")
            self.assertAlmostEqual(fault["error"], abs(factor - 1), 4)

    def test_a_fault_in_one_type_is_found(self):
        for dtype, factor in zip(TYPES, (1.003, 1.003, 1.02, 1.02)):
            layer = self.find_layer(lambda values, _, factor=factor: factor * values, [dtype])
            self.assertRegex(layer or "", f"product in {str(dtype).removeprefix('torch.')}$")

    def test_a_fault_in_one_layer_is_found(self):
        for name, operation, dimensions, size in (
            ("the encoder's norm", "native_layer_norm", 3, 77),
            ("the encoder's attention", "attention", 4, 2),
            ("the model's matrix product", "mm", 2, 256),
            ("the model's activation", "gelu", 3, 64),
            ("the model's attention", "attention", 4, 1),
            ("the decoder's norm", "native_group_norm", 4, 32),
            ("the decoder's activation", "silu", 4, 32),
            ("the decoder's convolution", "convolution", 4, 32),
            ("the decoder's 3D convolution", "convolution", 5, 16),
            ("the decoder's last convolution", "convolution", 4, 3),
        ):

            def negate(values, _, form=(dimensions, size)):
                return -values if (values.dim(), values.shape[1]) == form else values

            self.assertEqual(self.find_layer(negate, operations=[operation]), f"{name} in float32")

    def test_an_error_without_a_wrong_scale_is_found(self):
        self.assertIsNotNone(self.find_layer(lambda values, _: add_noise(values, 0.01)))

    def test_one_value_that_is_not_finite_is_found(self):
        for bad in (math.nan, math.inf):
            with GPU(lambda values, _, bad=bad: values.where(values != values.max(), bad)):
                self.assertIsNone(self.kernels.find_fault()["error"])

    def test_other_rounding_passes_in_every_type(self):
        for change in (
            lambda values, _: values,
            truncate,
            lambda values, dtype: values.to(dtype) * (1 + torch.finfo(dtype).eps),
            lambda values, dtype: add_noise(values, 4 * torch.finfo(dtype).eps),
        ):
            self.assertIsNone(self.find_layer(change, operations=[*PRODUCTS, "attention"]))

    def test_fp16_accumulation_widens_only_the_limit_of_float16(self):
        self.enterContext(mock.patch.object(kernel_check.torch_settings, "has_fp16_accumulation", return_value=True))
        self.assertIsNone(self.find_layer(lambda values, _: 0.99 * values, [torch.float16]))
        self.assertIsNotNone(self.find_layer(lambda values, _: 0.99 * values, [torch.float32]))

    def find_layer_with_attention(self, change, is_packs=False):
        def attend(*inputs, heads):
            query, key, value = (change(each.float()) for each in inputs)
            return torch.nn.functional.scaled_dot_product_attention(query, key, value)

        with (
            mock.patch.object(comfy.ldm.modules.attention, "optimized_attention", attend),
            mock.patch.object(kernel_check.provenance, "changes_formula", return_value=is_packs),
        ):
            return self.find_layer(lambda values, _: values)

    def test_comfyuis_attention_may_be_quantised_but_not_wrong(self):
        self.assertIsNone(self.find_layer_with_attention(lambda values: values.to(kernel_check.FP8).float()))
        self.assertEqual(self.find_layer_with_attention(torch.neg), "ComfyUI's attention in float16")

    def test_a_packs_own_formula_is_no_fault(self):
        self.enterContext(mock.patch.object(torch.nn.functional, "conv2d", lambda x, *_: x))
        self.assertIsNone(self.find_layer_with_attention(torch.neg, is_packs=True))

    def test_a_missing_kernel_hides_no_later_fault(self):
        def change(values, _):
            if values.dim() == 2:
                raise NotImplementedError
            return -values

        self.assertEqual(self.find_layer(change), "the decoder's convolution in float32")

    def test_the_random_generators_stay_untouched(self):
        def read():
            return torch.get_rng_state().tolist(), numpy.random.get_state()[1].tolist(), random.getstate()

        before = read()
        self.assertIsNone(self.find_layer(lambda values, _: values))
        self.assertEqual(read(), before)


class Types(unittest.TestCase):
    def test_a_type_that_comfyui_avoids_is_not_checked(self):
        casts = {torch.float16: None, torch.bfloat16: torch.float16}
        self.enterContext(mock.patch.object(comfy.model_management, "unet_manual_cast", lambda dtype, _: casts[dtype]))
        self.enterContext(mock.patch.object(comfy.model_management, "supports_fp8_compute", return_value=False))
        self.assertEqual(kernel_check.list_types(torch.device("cuda")), [torch.float32, torch.float16])


class Moments(unittest.TestCase):
    def list_reports(self, following, has_own_gpu=True, checked_code=""):
        """Returns the job ids of the reports, if some messages follow job 7."""
        self.enterContext(mock.patch.object(kernel_check, "IDLE_SECONDS", 0))
        reports = []
        check = kernel_check.KernelCheck(reports.append, has_own_gpu)
        jobs = queue.SimpleQueue()
        check.begin_job(7, checked_code)
        for kind in following:
            entry = ({"type": kind}, {})
            if kind:
                jobs.put(entry)
            taken = check.take_next(jobs, lambda function: function())
            self.assertEqual(taken or (jobs.get_nowait() if kind else entry), entry)
        return [report["id"] for report in reports]

    def test_one_check_precedes_the_first_job_and_one_follows_the_last(self):
        for following, expected in ((["job"], [7]), (["", ""], [7, 7]), (["unload", ""], [7, 7])):
            self.assertEqual(self.list_reports(following), expected, following)

    def test_no_job_waits_after_a_pass_with_the_same_code(self):
        code = kernel_check.Kernels(CPU).identify_code()
        self.assertEqual([self.list_reports([kind], checked_code=code) for kind in ("job", "")], [[], [7]])
        with mock.patch.object(torch, "__version__", "1"):
            self.assertEqual(self.list_reports(["job"], checked_code=code), [7])

    def test_a_child_on_comfyuis_gpu_makes_no_check(self):
        self.assertEqual(self.list_reports([""], has_own_gpu=False), [])
