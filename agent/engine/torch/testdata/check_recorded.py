# Copyright The distorch authors.
# SPDX-License-Identifier: Apache-2.0
"""Tests of the worker's modules for recorded graphs. recorded_test.go runs them."""

from __future__ import annotations

import copy
import gc
import importlib
import json
import pathlib
import random
import sys
import types
import unittest
import weakref
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import torch
import torch.nn.functional as F
from torch.utils._python_dispatch import TorchDispatchMode

WORKER = pathlib.Path(__file__).parent.parent / "worker"
sys.path.insert(0, str(WORKER))
sys.modules["operations_source"] = types.ModuleType("operations_source")
vars(sys.modules["operations_source"])["TEXT"] = (WORKER / "operations.txt").read_text()
attention, calls, heap, pieces, recorded = map(
    importlib.import_module, ("attention", "calls", "heap", "pieces", "recorded")
)
gpu_rules = importlib.import_module("gpu_rules")
aten = torch.ops.aten
CPU = types.SimpleNamespace(
    id="cpu", torch=torch.device("cpu"), product_dtype=lambda d: d, attention=lambda *_: "flash"
)
CPU.rules = gpu_rules.Rules()
SLOT_BYTES = 1 << 14  # of each input and output


def layout(t: torch.Tensor) -> list[Any]:
    return [str(t.dtype)[6:], list(t.shape), list(t.stride()), t.storage_offset()]


def memory(t: torch.Tensor) -> torch.Tensor:
    return t.as_strided((calls.layout_of(t).extent,), (1,)).view(torch.uint8)


class Case(TorchDispatchMode):
    """Runs a function of one weight and some inputs eagerly, and records it as a piece."""

    def __init__(self, function: Callable[..., Any], weight: torch.Tensor, *inputs: torch.Tensor) -> None:
        super().__init__()
        self.weight, self.inputs = weight, torch.zeros(len(inputs), SLOT_BYTES, dtype=torch.uint8)
        for row, tensor in zip(self.inputs, inputs):
            row[: len(memory(tensor))] = memory(tensor)
        self.values = [weight.clone(), *(tensor.clone() for tensor in inputs)]
        given = [[0, i * SLOT_BYTES, layout(tensor)] for i, tensor in enumerate(inputs)]
        self.piece: dict[str, Any] = {"calls": [], "weights": [0], "inputs": given, "ops": []}
        with self:
            self.want = function(*self.values)
        self.piece["outputs"] = [[self.number(self.want), 0]]

    def number(self, tensor: torch.Tensor) -> int:
        return next(i for i, value in enumerate(self.values) if value is tensor)

    def encode(self, a: Any, given: list[torch.Tensor]) -> Any:
        if isinstance(a, torch.Tensor):
            given.append(a)
            return {"tensor": layout(a)}
        if isinstance(a, (list, tuple)):
            return [self.encode(item, given) for item in a]
        if isinstance(a, (torch.dtype, torch.layout, torch.memory_format)):
            return {"name": str(a)[6:]}
        return {"device": 0} if isinstance(a, torch.device) else a

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        given: list[torch.Tensor] = []
        call = {"op": op.__name__, "args": self.encode(args, given)}
        call["kwargs"] = {name: self.encode(value, given) for name, value in (kwargs or {}).items()}
        out = op(*args, **(kwargs or {}))
        results = list(out) if isinstance(out, (list, tuple)) else [out]
        owners = [tensor.untyped_storage()._cdata for tensor in given]
        storages = [tensor.untyped_storage()._cdata for tensor in results]
        call["results"] = [[layout(t), owners.index(s) if s in owners else None] for t, s in zip(results, storages)]
        call["writes"] = [0] if op._schema.is_mutable else []
        self.piece["ops"].append([len(self.piece["calls"]), *map(self.number, given)])
        self.piece["calls"].append(call)
        self.values += [] if call["writes"] else results
        return out

    def run(self, piece: Any = None, device: Any = CPU, arena: int = 1 << 20) -> torch.Tensor:
        """Computes the piece between guard bytes, and fails if it changes anything but its output."""
        text = json.dumps(piece or self.piece)
        segment = {"compute": "F32", "kernels": "", "roles": [""], "codes": [0], "arena": arena}
        segment.update(
            weights=[self.weight.shape],
            dtypes=[{torch.float32: "F32", torch.float16: "F16"}.get(self.weight.dtype, "BF16")],
        )
        segment["recorded"] = {"piece": text, "prepare": [], "inputs": [self.inputs.numel()], "output": SLOT_BYTES}
        program = recorded.Program(segment, device)
        whole = torch.full((4 * SLOT_BYTES + self.inputs.numel(),), 0xFF, dtype=torch.uint8)
        output, packed, inputs = whole[:SLOT_BYTES], whole[2 * SLOT_BYTES :], whole[3 * SLOT_BYTES : -SLOT_BYTES]
        packed[: len(memory(self.weight))] = memory(self.weight)
        inputs.copy_(self.inputs.view(-1))
        before = whole[SLOT_BYTES:].clone()
        try:
            program.run(program.view_weights(packed[: program.packed]), [inputs, output])
        finally:
            assert torch.equal(whole[SLOT_BYTES:], before), "the piece has changed its weights or its inputs"
        return output[: len(memory(self.want))].view(self.want.dtype).as_strided(self.want.shape, self.want.stride())


def transformer(w: torch.Tensor, x: torch.Tensor, tokens: torch.Tensor) -> torch.Tensor:
    x.add_(F.embedding(tokens, w))
    q, k = F.linear(F.layer_norm(x, (8,)), w).view(1, 6, 2, 4).transpose(1, 2).chunk(2, 2)
    turned = torch.view_as_real(torch.view_as_complex(k.reshape(1, 2, 3, 2, 2)).exp()).flatten(3)
    y = torch.cat([F.scaled_dot_product_attention(q, turned, k), q], -1)
    y[:, 1:, ::2].mul_(0.5)
    return torch.einsum("bhtd,de->bthe", F.gelu(y, approximate="tanh"), w).to(torch.bfloat16).clone()


def convolution(w: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
    padded = torch.zeros(1, 4, 8, 8)
    padded[:, :, 1:-1, 1:-1].copy_(x)
    y = F.group_norm(F.conv2d(padded.contiguous(memory_format=torch.channels_last), w.view(4, 4, 2, 2)), 2)
    return F.avg_pool2d(F.interpolate(F.pad(y, (1, 0, 1, 0), "reflect"), scale_factor=2.0), 2)


def indexing(w: torch.Tensor, x: torch.Tensor, i: torch.Tensor) -> torch.Tensor:
    wide = i.view(6, 1).expand(6, 8)
    y = w.gather(0, wide).scatter_add(1, wide, x) + w[:, i - 8].t() + w.index_select(0, i)
    y.index_put_([x > 0], y.sum())
    return y.as_strided((3, 3), (2, 1), 30).clone()


def examples() -> list[Case]:
    w, i = torch.randn(8, 8), torch.tensor([7, 0, 3, 3, 1, 5])
    return [
        Case(transformer, w, torch.randn(6, 8), i),
        Case(convolution, w, torch.randn(1, 4, 6, 6)),
        Case(indexing, w, torch.randn(6, 8), i),
        Case(lambda w, x: x, w, torch.randn(8, 3).t()),
        Case(lambda w: w, w),
    ]


def paths(node: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[Any, ...]]:
    """Yields the path to each part of a JSON value."""
    for key, child in node.items() if isinstance(node, dict) else enumerate(node) if isinstance(node, list) else ():
        yield (*path, key)
        yield from paths(child, (*path, key))


def get(node: Any, path: tuple[Any, ...]) -> Any:
    return get(node[path[0]], path[1:]) if path else node


def changed(piece: Any, changes: dict[tuple[Any, ...], Any]) -> Any:
    piece = json.loads(json.dumps(piece))
    for path, value in changes.items():
        get(piece, path[:-1])[path[-1]] = copy.deepcopy(value)
    return piece


class Test(unittest.TestCase):
    def setUp(self) -> None:
        torch.manual_seed(1)
        self.w, self.x = torch.randn(8, 8), torch.randn(6, 8)

    def refused(self, case: Case, pattern: str, changes: Any = None, **options: Any) -> None:
        with self.subTest(pattern), self.assertRaisesRegex(calls.RefusedError, pattern):
            case.run(changed(case.piece, changes or {}), **options)

    def test_output_is_that_of_eager_mode(self) -> None:
        for case in examples():
            self.assertTrue(torch.equal(case.run(), case.want), case.piece["calls"])

    def test_results_get_the_graphs_strides(self) -> None:
        case = Case(lambda w, x: x + 1, self.w, self.x)
        case.want = torch.zeros(8, 7).t()[:6].copy_(case.want)
        got = case.run(changed(case.piece, {("calls", 0, "results", 0, 0, 2): [1, 7]}))
        self.assertTrue(torch.equal(got, case.want))
        self.assertFalse(got.as_strided((7,), (7,), 6).any(), "the gaps are not zero")

    def test_empty_gives_zeros(self) -> None:
        case = Case(lambda w: w.new_empty(999), self.w)
        torch.use_deterministic_algorithms(True)  # PyTorch then fills new memory with NaN.
        torch._C._set_deterministic_fill_uninitialized_memory(True)
        self.addCleanup(torch.use_deterministic_algorithms, False)
        self.assertFalse(case.run().any())

    def test_an_apple_gpu_refuses_float64_by_name(self) -> None:
        mps = types.SimpleNamespace(**{**vars(CPU), "id": "mps", "rules": gpu_rules.find("mps", CPU.torch)})
        narrow, wide = Case(lambda w: w.sin(), self.w), Case(lambda w: w.double().sin().float(), self.w)
        self.assertTrue(torch.equal(narrow.run(device=mps), narrow.want))
        self.assertTrue(torch.equal(wide.run(), wide.want))
        with self.assertRaisesRegex(calls.RefusedError, "computes in float64, which the GPU mps lacks"):
            wide.run(device=mps)

    def test_values_are_dropped_after_their_last_use(self) -> None:
        case = Case(lambda w: w.sin().t().cos().exp(), self.w)
        case.run(arena=512)
        self.assertEqual(
            [s.dropped for s in next(reversed(recorded.EXECUTABLES.entries.values()))[0].steps],
            [(0,), (1,), (2,), (3,)],
        )
        self.refused(case, "need 512 bytes at once, but the segment has 511", arena=511)

    def test_a_carried_value_is_copied_only_into_a_buffer_that_lacks_it(self) -> None:
        worker = importlib.import_module("worker")
        case = Case(lambda w, x: x, self.w, self.x)
        segment = {
            "compute": "F32",
            "kernels": "",
            "roles": [""],
            "codes": [0],
            "arena": 0,
            "weights": [[8, 8]],
            "dtypes": ["F32"],
        }
        segment["recorded"] = {"piece": json.dumps(case.piece), "prepare": [], "inputs": [192], "output": 192}
        session = types.SimpleNamespace(
            device=CPU, m=None, empty=None, mirror=recorded.Mirror(), markers=worker.markers.Markers()
        )
        session.programs, session.device = {1: recorded.Program(segment, CPU)}, mock.Mock(torch=CPU.torch)
        process = worker.Worker.__new__(worker.Worker)
        process.buffers = {
            b: worker.Buffer(session, torch.full((256,), b, dtype=torch.uint8), host=b == 4) for b in (1, 2, 3, 4)
        }

        def count_copies(source: int, target: int) -> int:
            copy_ = mock.Mock(side_effect=torch.Tensor.copy_)
            with mock.patch.object(torch.Tensor, "copy_", lambda *tensors: copy_(*tensors)):
                process.do(session, {"op": "run", "p": 1, "w": [3, 0], "t": 0, "b": [[source, 0], [target, 0]]})
            self.assertTrue(torch.equal(process.buffers[source].flat[:192], process.buffers[target].flat[:192]))
            return int(copy_.call_count)

        self.assertEqual([count_copies(1, 2), count_copies(2, 1), count_copies(1, 2)], [1, 0, 0])
        process.do(session, {"op": "copy", "e": 2, "d": [2, 0], "f": [3, 0], "n": 8})
        self.assertEqual([count_copies(2, 1), count_copies(3, 1), count_copies(1, 2)], [1, 1, 1])
        self.assertEqual([count_copies(2, 4), count_copies(4, 2)], [1, 1], "the agent may write into host memory")

    def test_false_statements_are_refused(self) -> None:
        add, result = Case(lambda w, x: x + 1, self.w, self.x), ("calls", 0, "results", 0)
        for name in ("randn_like.default", "nonzero.default", "resize_.default", "from_file.default", "__class__.x"):
            self.refused(add, f"'{name}': it is not among the allowed", {("calls", 0, "op"): name})
        self.refused(add, r"'add.Tensor': the graph states the result float32\[6, 7\]", {(*result, 0, 1): [6, 7]})
        self.refused(add, "is a view of tensor 0", {(*result, 1): 0})
        self.refused(add, "overlap", {(*result, 0, 2): [1, 1]})
        self.refused(add, "states writes", {("calls", 0, "writes"): [0]})
        self.refused(add, r"takes float32\[6, 8\].*gets float32\[8, 8\]", {("ops", 0, 1): 0})
        self.refused(add, "an operand's value is -1", {("ops", 0, 1): -1})
        self.refused(add, "the index of a weight is 1", {("weights", 0): 1})
        self.refused(add, "an input's offset", {("inputs", 0, 1): SLOT_BYTES - 188})
        self.refused(add, "an output's offset", {("outputs", 0, 1): SLOT_BYTES - 188})
        self.refused(add, "more than 68719476736 elements", {(*result, 0, 1): [1 << 20, 1 << 20]})
        self.refused(add, "'text' is not allowed", {("calls", 0, "args", 1): "text"})
        self.refused(Case(lambda w: w.t(), self.w), "output 1 is a view")

    def test_unsafe_operations_are_refused(self) -> None:
        w, x = self.w, self.x
        self.refused(Case(lambda w: (w[2:].zero_(), w)[1], w), "'zero_.default': it writes into a weight")
        view = Case(lambda w: w.as_strided((8,), (1,), 56).clone(), w)
        beyond = {("calls", 0, "args", 3): 57, ("calls", 0, "results", 0, 0, 3): 57}
        self.refused(view, "'as_strided.default': the view .* reaches beyond", beyond)
        self.refused(Case(lambda w, out: torch.sin(w, out=out), w, torch.zeros(0)), "resizes")
        dropout = Case(lambda w: F.scaled_dot_product_attention(w, w, w, dropout_p=0.5), w)
        self.refused(dropout, "dropout")
        self.refused(Case(lambda w, x: F.batch_norm(x, w[0], w[1], training=True), w, x), "running statistics")
        zeros = Case(lambda w: torch.zeros(3, dtype=torch.int8), w)
        for key, value, pattern in (
            ("device", "cuda:1", "type Device"),
            ("device", None, "names no device"),
            ("dtype", 12, "type ScalarType"),
            ("layout", {"name": "sparse_coo"}, "type Layout"),
            ("pin_memory", True, "pinned"),
        ):
            self.refused(zeros, pattern, {("calls", 0, "kwargs", key): value})
        huge = {"tensor": ["float32", [1 << 30], [0], 0]}
        self.refused(
            Case(lambda w: w.unbind()[0].clone(), w), "more than 4096 results", {("calls", 0, "args", 0): huge}
        )
        self.refused(
            Case(lambda w: w[0].dot(w[0]), w), "expand a broadcast operand", {("calls", 2, "args"): [huge, huge]}
        )
        with mock.patch.object(pieces, "MAX_FLOPS", 1000):
            self.refused(Case(lambda w: w @ w, w), "'matmul.default': .* FLOPs")

    def test_indices_are_checked_before_the_kernel(self) -> None:
        for name, function in {
            "embedding": lambda w, i: F.embedding(i, w),
            "index": lambda w, i: w[:, i],
            "index_put_": lambda w, i: w.clone().index_put_([i], w[0]),
            "index_select": lambda w, i: w.index_select(1, i),
            "index_add": lambda w, i: w.index_add(0, i, w[:2]),
            "gather": lambda w, i: w.gather(0, i.expand(8, 2)),
            "scatter": lambda w, i: w.scatter(-1, i.expand(8, 2), 1.0),
        }.items():
            case = Case(function, self.w, torch.tensor([7, 0]))
            for index in (8, -9):
                case.inputs.view(torch.int64)[0, 1] = index
                self.refused(case, f"'{name}[.].*': an index is outside the range from -?[08] to 7")

    def test_every_index_operand_of_the_list_has_a_range(self) -> None:
        checked = {"embedding", *calls.INDEXED_BY_LIST, *calls.INDEXED_ALONG_DIM}
        for name in calls.ALLOWED:
            operation = calls.find_operation(name)
            for p in operation._schema.arguments:
                if "Tensor" in str(p.type) and p.name in ("index", "indices", "offsets", "sorter", "target"):
                    self.assertIn(name.partition(".")[0].removesuffix("_"), checked)

    def test_an_exception_of_a_kernel_is_a_refusal_unless_memory_or_the_device_fails(self) -> None:
        division = Case(lambda w, i: i // (i - 1), self.w, torch.tensor([2]))
        self.refused(division, "'floor_divide.default': ZeroDivision", {("calls", 0, "args", 1): 2})
        for n, text in enumerate(("CUDA error: out of memory", "CUDA error: unspecified launch failure")):
            case = Case(lambda w, n=n: w + 0.25 * n, self.w)
            failing = {"add.Tensor": mock.Mock(side_effect=RuntimeError(text))}
            with mock.patch.dict("recorded_kernels.BINDINGS", failing), self.assertRaisesRegex(RuntimeError, text):
                case.run()

    def test_attention_in_parts(self) -> None:
        q, kv = torch.randn(2, 4, 40, 2), torch.randn(2, 2, 9, 2)
        math_only = types.SimpleNamespace(**{**vars(CPU), "id": "math", "attention": lambda *_: "math"})
        sdpa = F.scaled_dot_product_attention
        for function, mask in (
            (lambda w, q, kv, mask: sdpa(q, kv, kv, mask, enable_gqa=True), torch.randn(4, 40, 9)),
            (lambda w, q, kv, mask: sdpa(q[0, :2], kv[1], kv[0], mask, scale=0.3), torch.arange(9).view(1, 9) > 2),
            (lambda w, q, kv, mask: sdpa(q[None], kv[:1, :1], kv[:1, 1:], is_causal=True), torch.zeros(1)),
        ):
            case = Case(function, self.w, q, kv, mask)
            with (
                mock.patch.object(attention, "PART_BYTES", 64),
                mock.patch.object(F, "scaled_dot_product_attention", wraps=sdpa) as spy,
            ):
                torch.testing.assert_close(case.run(device=math_only), case.want)
            self.assertGreater(spy.call_count, 2)

    def test_attention_without_a_mask_uses_the_int8_kernel(self) -> None:
        attend = mock.Mock(side_effect=F.scaled_dot_product_attention)
        kernel = attention.Int8Attention("test", 128, attend)
        for is_causal in (False, True):
            case = Case(
                lambda w, q, c=is_causal: F.scaled_dot_product_attention(q, q, q, is_causal=c),
                self.w,
                torch.randn(1, 2, 5, 4),
            )
            with mock.patch("kernels.load_set", return_value={"attention": kernel}):
                torch.testing.assert_close(case.run(), case.want)
            self.assertEqual([call.kwargs for call in attend.call_args_list], [{"scale": 0.5}])

    def test_caches_are_bounded(self) -> None:
        small = pieces.Cache(2000), pieces.Cache(2000)
        with mock.patch.object(pieces, "CHECKED_CALLS", small[0]), mock.patch.object(recorded, "EXECUTABLES", small[1]):
            for step in range(40):
                case = Case(lambda w, step=step: w * step, self.w)
                self.assertTrue(torch.equal(case.run(), case.want))
            with mock.patch.object(pieces, "check", side_effect=AssertionError("checked again")):
                case.run()
        self.assertTrue(all(0 < len(cache.entries) < 20 for cache in small))

    def test_mutated_pieces_are_refused_or_stay_in_their_memory(self) -> None:
        rng, refused, rounds = random.Random(27), 0, 1000
        odd = [
            None,
            True,
            -1,
            0,
            1,
            2,
            7,
            64,
            1 << 31,
            1 << 70,
            0.5,
            "",
            "int8",
            "cpu",
            [],
            [0],
            {},
            {"device": 0},
            {"float": "nan"},
        ]
        cases = [(case, list(paths(case.piece))) for case in examples()[:3]]
        names = sorted(calls.ALLOWED)
        for _ in range(rounds):
            case, places = rng.choice(cases)
            path = rng.choice(places)
            old = get(case.piece, path)
            similar = (
                rng.choice(names) if path[-1] == "op" else old + rng.choice((-1, 1)) if type(old) is int else [old]
            )
            new = rng.choice([similar, similar, rng.choice(odd), get(case.piece, rng.choice(places))])
            try:
                case.run(changed(case.piece, {path: new}))
            except calls.RefusedError:
                refused += 1
        self.assertTrue(0.8 * rounds < refused < rounds, refused)

    def test_repeated_indices_use_deterministic_kernels(self) -> None:
        seen = {}

        class Settings(TorchDispatchMode):
            def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
                seen[op.__name__] = torch.are_deterministic_algorithms_enabled()
                return op(*args, **(kwargs or {}))

        case = Case(indexing, torch.randn(8, 8), torch.randn(6, 8), torch.tensor([1, 1, 3, 0, 7, 7]))
        case.run()
        with Settings():
            case.run()
        self.assertEqual(
            [seen[name] for name in ("scatter_add.default", "index_put_.default", "add.Tensor")], [True, True, False]
        )
        self.assertFalse(torch._C._get_deterministic_fill_uninitialized_memory())


class Kernels(TorchDispatchMode):
    """Runs a case on the CPU with the rules of a GPU. seen has the arguments and results of operations by name."""

    def __init__(self, case: Case, rules: Any) -> None:
        super().__init__()
        self.seen: dict[str, list[tuple[Any, Any]]] = {}
        device = types.SimpleNamespace(**{**vars(CPU), "id": str(rules), "rules": rules})
        case.run(device=device)  # The first run also checks the calls.
        with self:
            self.output = case.run(device=device)

    def __torch_dispatch__(self, op: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = op(*args, **(kwargs or {}))
        self.seen.setdefault(op.overloadpacket.__name__, []).append((args, out))
        return out


def nvidia(name: str, major: int, pytorch: tuple[int, int] = (2, 11), cudnn: int | None = 91900) -> Any:
    return gpu_rules.for_nvidia(types.SimpleNamespace(name=name, major=major), pytorch, cudnn)


def amd(architecture: str) -> Any:
    return gpu_rules.for_amd(types.SimpleNamespace(gcnArchName=architecture))


def integers(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
    """Returns numbers whose sums are exact in any order."""
    return torch.randint(-2, 3, shape, generator=torch.Generator().manual_seed(1)).to(dtype)


class GPURules(unittest.TestCase):
    def test_descriptions(self) -> None:
        for rules, emulated, suffix in (
            (nvidia("RTX 4090", 8), [], ""),
            (nvidia("RTX 4090", 8, (2, 8), 91002), [], ""),
            (nvidia("RTX 4090", 8, (2, 10), 91002), [], "/direct-conv3d"),
            (nvidia("RTX 4090", 8, (2, 9), 90800), [], "/strips"),
            (nvidia("RTX 4090", 8, cudnn=None), [], "/strips"),
            (nvidia("RTX 2060", 7), ["bf16"], "/strips"),
            (nvidia("GTX 1660 SUPER", 7), ["bf16", "f16"], "/strips"),
            (amd("gfx1030"), ["bf16"], "/strips"),
            (amd("gfx906:sramecc+"), ["bf16"], "/strips"),
            (amd("gfx90a"), [], "/strips"),
            (amd("gfx1100"), [], "/strips"),
        ):
            self.assertEqual(rules.describe(), {"emulated": emulated, "recorded_suffix": suffix})

    def test_convolutions_in_parts_equal_whole_ones(self) -> None:
        for function, weight, x in (
            (lambda w, x, b: F.conv1d(x, w, b, padding=40), (4, 4, 7), (2, 4, 30)),
            (lambda w, x, b: F.conv2d(x, w, b, padding=1), (4, 4, 3, 3), (4, 17, 9)),
            (
                lambda w, x, b: F.conv2d(x.transpose(2, 3), w, None, (1, 2), (3, 1), (1, 2), 2),
                (4, 2, 5, 3),
                (2, 4, 23, 9),
            ),
            (lambda w, x, b: F.conv2d(x, w, b, padding="same"), (4, 4, 4, 2), (1, 4, 11, 9)),
            (lambda w, x, b: F.conv3d(x, w, b, padding="valid"), (4, 3, 3, 3, 3), (1, 3, 5, 8, 13)),
            (lambda w, x, b: F.conv_transpose1d(x, w, None, 2), (3, 4, 16), (2, 3, 40)),
            (lambda w, x, b: F.conv_transpose2d(x, w, b, 2, 1, 1, 2), (4, 2, 5, 5), (1, 4, 9, 7)),
            (lambda w, x, b: torch.convolution(x, w, b, [1], [1], [1], True, [0], 1), (2, 4, 3, 3, 3), (1, 2, 3, 5, 4)),
        ):
            for rules, dtype in ((amd("gfx1100"), torch.float32), (nvidia("RTX 2060", 7), torch.bfloat16)):
                with self.subTest(weight=weight, dtype=dtype):
                    case = Case(function, *(integers(*shape, dtype=dtype) for shape in (weight, x, (4,))))
                    ran = Kernels(case, rules)
                    self.assertTrue(torch.equal(ran.output, case.want))
                    self.assertGreater(len(ran.seen["_convolution"]), 1)
                    for args, out in ran.seen["_convolution"]:
                        self.assertEqual((out.dtype, args[11]), (torch.float32, rules.uses_library))

    def test_strips_fit_the_plans_allowance(self) -> None:
        for rules in (amd("gfx1100"), nvidia("RTX 2060", 7), nvidia("RTX 4090", 8, (2, 9), 90800)):
            w, x = integers(2, 2, 3, 3, 3, dtype=torch.bfloat16), integers(1, 2, 3, 150, 8, dtype=torch.bfloat16)
            case = Case(lambda w, x: F.conv3d(x, w, padding=1), w, x)
            for (window, *_), out in Kernels(case, rules).seen["_convolution"]:
                unfolded = w[0].numel() * out[0, 0].nbytes
                self.assertLessEqual(window.nbytes + unfolded + out.nbytes, x.nbytes + case.want.nbytes)

    def test_only_half_conv3d_calls_cudnn_directly(self) -> None:
        def cudnn(x: Any, w: Any, padding: Any, stride: Any, dilation: Any, groups: int, *_: bool) -> torch.Tensor:
            return F.conv3d(x, w, None, stride, padding, dilation, groups)

        with torch.library._scoped_library("aten", "IMPL") as library:
            library.impl("cudnn_convolution", cudnn, "CPU")
            for dtype, kernel in ((torch.bfloat16, "cudnn_convolution"), (torch.float32, "conv3d")):
                operands = (integers(*shape, dtype=dtype) for shape in ((4, 2, 3, 3, 3), (1, 2, 5, 6, 7), (4,)))
                case = Case(lambda w, x, b: F.conv3d(x, w, b, (1, 2, 2), (0, 1, 1)), *operands)
                ran = Kernels(case, nvidia("RTX 4090", 8, (2, 10), 91002))
                self.assertTrue(torch.equal(ran.output, case.want))
                self.assertIn(kernel, ran.seen)

    def test_a_gtx_16_multiplies_float16_in_float32(self) -> None:
        def model(w: torch.Tensor, x: torch.Tensor) -> torch.Tensor:
            y = F.linear(F.conv2d(x, w.view(8, 8, 1, 1)), w)
            return F.scaled_dot_product_attention(x, x, y)

        case = Case(model, integers(8, 8, dtype=torch.float16) / 8, integers(1, 8, 4, 8, dtype=torch.float16))
        ran = Kernels(case, nvidia("GTX 1660", 7))
        torch.testing.assert_close(ran.output, case.want, atol=2e-3, rtol=2e-3)
        for name in ("_convolution", "mm", "scaled_dot_product_attention"):
            self.assertEqual({out.dtype for _, out in ran.seen[name]}, {torch.float32})

    def test_amd_computes_wide_heads_without_a_fused_kernel(self) -> None:
        for size in (256, 512):
            case = Case(lambda w, x: F.scaled_dot_product_attention(x, x, x), integers(1), integers(1, 1, 6, size) / 4)
            ran = Kernels(case, amd("gfx1100"))
            torch.testing.assert_close(ran.output, case.want)
            self.assertEqual("scaled_dot_product_attention" in ran.seen, size == 256)


class Heap(unittest.TestCase):
    def test_late_imports_are_frozen_without_garbage(self) -> None:
        self.addCleanup(gc.unfreeze)
        freezer, module, garbage = heap.Freezer(), types.ModuleType("late"), types.ModuleType("garbage")
        vars(garbage)["cycle"], find_garbage = garbage, weakref.ref(garbage)
        del garbage
        for count, is_visited in ((1, True), (heap.MIN_NEW_MODULES, False)):
            with mock.patch.dict(sys.modules, {f"late{i}": module for i in range(count)}):
                freezer.freeze_new_modules()
            self.assertEqual(any(found is module for found in gc.get_objects()), is_visited)
        self.assertIsNone(find_garbage())

    def test_it_is_trimmed_once_after_the_last_work(self) -> None:
        clock, trim = mock.Mock(return_value=0.0), mock.Mock(wraps=heap.trim_heap)
        trimmer, counts = heap.Trimmer(clock, trim), []
        for works in (False, True, True, False, False, False, False):
            if works:
                trimmer.note_work()
            clock.return_value += 0.4 * heap.IDLE_SECONDS
            trimmer.trim_if_idle()
            counts.append(trim.call_count)
        self.assertEqual(counts, [0, 0, 0, 0, 1, 1, 1])


class Preparation(unittest.TestCase):
    def test_a_merge_is_in_place_only_if_nothing_else_reads_the_weight(self) -> None:
        merges: list[tuple[Callable[..., Any], bool]] = [
            (lambda w: w.clone().mul_(2).add_(1), True),
            (lambda w: w.clone().mul_(2).add_(w), False),
            (lambda w: w.clone().mul_(2).add_(w.t()), False),
            (lambda w: w.clone().mul_(2).sin(), False),
        ]
        for merge, is_in_place in merges:
            case = Case(merge, torch.arange(64.0).view(8, 8))
            segment: dict[str, Any] = {"compute": "F32", "kernels": "", "roles": [""], "codes": [0], "arena": 0}
            segment["recorded"] = {"piece": "", "prepare": [[0, json.dumps(case.piece)]], "inputs": [], "output": 0}
            program = recorded.Program({**segment, "weights": [[8, 8]], "dtypes": ["F32"]}, CPU)
            program.prepare(memory(case.weight), {0})
            self.assertTrue(torch.equal(case.weight, case.want))
            self.assertEqual(not program.prepared[0].piece.outputs, is_in_place)


class Markers(unittest.TestCase):
    def test_only_passed_events_are_progress(self) -> None:
        markers, streams = recorded.markers.Markers(), mock.Mock()
        markers.activate(streams)
        self.addCleanup(markers.activate, None)
        Case(lambda w, x: (w + x).sin(), torch.ones(8), torch.ones(8)).run()
        streams.Event.assert_not_called()
        with mock.patch("markers.SPACING_BYTES", 64):
            case = Case(lambda w, x: (w + x).sin().cos().exp(), torch.ones(8), torch.ones(8))
            self.assertTrue(torch.equal(case.run(), case.want))
        streams.Event().query.side_effect = [False, True, False, True]
        self.assertEqual([markers.poll() for _ in range(4)], [False, True, True, False])


if __name__ == "__main__":
    torch.set_num_threads(1)
    with torch.inference_mode():
        unittest.main()
