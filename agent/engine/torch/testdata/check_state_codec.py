# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Tests the properties of the state codec that a session does not show. state_linux_test.go runs this file."""

import sys
import unittest
from typing import Any
from unittest import mock

import torch
import triton
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils._python_dispatch import TorchDispatchMode
from triton.backends.compiler import GPUTarget

sys.path.insert(0, "worker")

import state_codec
import state_fused
import state_triton

CPU, META = torch.device("cpu"), torch.device("meta")
POINTER_TYPES = {torch.float32: "*fp32", torch.int32: "*i32", torch.int16: "*i16", torch.float16: "*fp16"}


def draw_operands(codec: state_codec.Codec, rows: int) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    torch.manual_seed(1)
    x, copy = torch.randn(2, 1, rows, codec.width, device=codec.device)
    return x.bfloat16(), copy, copy.new_empty(1, state_codec.count_tiles(rows), codec.words)


def round_trip(codec: state_codec.Codec, x: torch.Tensor, copy: torch.Tensor, codes: torch.Tensor) -> None:
    codec.encode(x, copy, codes)
    codec.decode(codes, copy, copy)


class PeakMemory(TorchDispatchMode):
    """Measures the peak bytes of all tensors except the operands."""

    def __init__(self, *operands: torch.Tensor) -> None:
        super().__init__()
        self.peak, self.sizes = 0, {StorageWeakRef(operand.untyped_storage()): 0 for operand in operands}

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **kwargs or {})
        for tensor in result if isinstance(result, (tuple, list)) else [result]:
            self.sizes.setdefault(StorageWeakRef(tensor.untyped_storage()), tensor.untyped_storage().nbytes())
        self.peak = max(self.peak, sum(size for storage, size in self.sizes.items() if not storage.expired()))
        return result


def compile_launch(kernel: Any, args: Any, constants: dict[str, Any]) -> Any:
    """Compiles a launch for an RTX 30. Pointers and strides are aligned, as a model's are."""
    options = {name: constants.pop(name) for name in ("num_warps", "enable_fp_fusion")}
    signature, aligned = dict.fromkeys(kernel.arg_names, "constexpr"), {}
    for i, (name, arg) in enumerate(zip(kernel.arg_names, args)):
        signature[name] = POINTER_TYPES[arg.dtype] if torch.is_tensor(arg) else "i32"
        if torch.is_tensor(arg) or arg % 16 == 0:
            aligned[i,] = [["tt.divisibility", 16]]
    source = triton.compiler.ASTSource(kernel, signature, constants, aligned)
    return triton.compile(source, GPUTarget("cuda", 86, 32), options)


class StateCodec(unittest.TestCase):
    def test_passes_and_threads_change_nothing(self) -> None:
        results = set()
        for pass_tiles, threads in ((1, 1), (2, 3), (5, 2)):
            torch.set_num_threads(threads)
            codec = state_codec.Codec(320, 3, CPU)
            codec.pass_tiles = pass_tiles
            x, copy, codes = draw_operands(codec, 5 * 256 + 9)
            round_trip(codec, x, copy, codes)
            results.add(codes.numpy().tobytes() + copy.numpy().tobytes())
        self.assertEqual(len(results), 1)

    def test_memory_is_accounted_and_the_host_reads_nothing(self) -> None:
        """A meta tensor has no values, so an operation that would wait for a GPU fails."""
        for width, bits, rows in ((1, 2, 1), (64, 6, 256 * 512), (5120, 3, 256 * 7)):
            codec = state_codec.Codec(width, bits, META)
            operands = draw_operands(codec, rows)
            with PeakMemory(*operands) as memory:
                round_trip(codec, *operands)
            self.assertLessEqual(memory.peak, codec.temporary_bytes(rows))
            self.assertGreater(memory.peak, 0.7 * codec.temporary_bytes(rows))
            self.assertLess(codec.temporary_bytes(1 << 20), 110e6)

    def test_a_wrong_variant_is_refused(self) -> None:
        codec = state_fused.FusedCodec(64, 3, CPU, state_fused.StateKernel("idle", 1, mock.MagicMock()), torch.bfloat16)
        with self.assertRaisesRegex(ValueError, "idle codes a state of width 64 in 3 bits incorrectly"):
            codec.encode(*draw_operands(codec, 9))

    def test_kernels_compile_for_geforce(self) -> None:
        launches = mock.MagicMock()
        kernel = state_fused.StateKernel("recorder", 1, launches, {(5120, 3, torch.bfloat16)})
        codec = state_fused.FusedCodec(5120, 3, CPU, kernel, torch.bfloat16)
        round_trip(codec, *draw_operands(codec, 9))
        for name in ("measure_rows", "measure_channels", "quantise_rows", "decode"):
            compiled = compile_launch(getattr(state_triton, name), *getattr(launches, name)[0].call_args)
            self.assertLessEqual(compiled.metadata.shared, 64 << 10, name)  # the shared memory of an RTX 20
            # These instructions would change roundings or flush subnormal numbers.
            inexact = [word for word in ("fma.", ".ftz", ".approx", "div.full") if word in compiled.asm["ptx"]]
            self.assertEqual(inexact, [], name)


if __name__ == "__main__":
    unittest.main()
