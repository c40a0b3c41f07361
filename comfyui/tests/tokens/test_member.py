# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A small model's divided forward, its block check and its refusals."""

import copy
import threading
import types
import unittest
from unittest import mock

import comfy.model_prefetch
import comfy.ops
import torch
from torch.nn import functional

from comfyui.comfy_internals.host import speed
from comfyui.shared_forward import block_check, blocks, member, tokens
from comfyui.shared_forward.block_check import BlockCheck, TooSlow
from comfyui.shared_forward.exchange import MemberLost
from comfyui.shared_forward.member import Member

from .members import run_members

WIDTH = 8
X = torch.randn(1, 1024, WIDTH, generator=torch.Generator().manual_seed(1))


def attend(q, k, v, heads, mask=None):
    return functional.scaled_dot_product_attention(q, k, v)


class Linear(torch.nn.Linear):
    def forward(self, x):
        self.token_counts.append(x.shape[1])
        return super().forward(x)


class Block(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = Linear(WIDTH, 3 * WIDTH)
        self.qkv.token_counts = []
        self.out = torch.nn.Linear(WIDTH, WIDTH)

    def forward(self, x, options):
        hook = options.get(speed.OVERRIDE, lambda kernel, *args: kernel(*args))
        x += hook(attend, *self.qkv(x).chunk(3, -1), 1)
        return comfy.ops.linear_input_act(self.out, x, functional.silu, residual=x)


class Model(torch.nn.Module):
    def __init__(self, has_buffer=False):
        super().__init__()
        torch.manual_seed(1)
        self.has_buffer = has_buffer
        self.blocks = torch.nn.ModuleList(Block() for _ in range(4))

    def forward(self, x, transformer_options):
        x = x.clone()
        for block in self.blocks:
            output = block(x, transformer_options)
            x = x.copy_(output) if self.has_buffer else output
        return x * 2


class Steps(unittest.TestCase):
    def setUp(self):
        # The threads share these modules, and restore their functions in any order.
        for owner, name in ((comfy.ops, "linear_input_act"), (comfy.model_prefetch, "malloc_graph_enabled")):
            self.patch(owner, name, getattr(owner, name))
        self.patch(block_check, "MIN_SPEEDUP", 0)

    def patch(self, owner, name, value):
        patcher = mock.patch.object(owner, name, value)
        patcher.start()
        self.addCleanup(patcher.stop)

    def divide(self, model, shares=(3, 1), is_checked=True, x=X, change=lambda model, rank: None):
        """Returns each member's output or error. self.models then has each member's model."""
        kinds = block_check.number_kinds(blocks.describe_blocks(model))
        self.models = [copy.deepcopy(model) for _ in shares]

        def work(end):
            own = self.models[end.rank]
            change(own, end.rank)
            patcher = types.SimpleNamespace(model=types.SimpleNamespace(diffusion_model=own), get_free_memory=None)
            with Member(patcher, end, shares).dividing(123, BlockCheck(kinds) if is_checked else None):
                self.assertEqual(patcher.get_free_memory("cuda"), 123)
                with mock.patch.object(end, "all_gather", wraps=end.all_gather) as all_gather:
                    output = own(x, transformer_options={})
                self.exchange_count = all_gather.call_count
                end.broadcast(0)  # No thread may restore the shared modules sooner.
                return output

        return run_members(len(shares), work, slot_bytes=1 << 16)

    def compute_whole(self, model, x=X):
        with torch.inference_mode():
            return model(x, {})

    def test_each_member_computes_its_share_and_gets_the_whole_result(self):
        for output in self.divide(Model(), (2, 1, 1), is_checked=False):
            torch.testing.assert_close(output, self.compute_whole(Model()))
        self.assertEqual([model.blocks[3].qkv.token_counts for model in self.models], [[512], [256], [256]])
        self.assertEqual(self.exchange_count, 5)

    def test_only_the_time_before_each_forwards_blocks_counts_as_undivided(self):
        clock = threading.local()
        self.patch(member, "time", types.SimpleNamespace(perf_counter=lambda: clock.now))

        def work(end):
            clock.now = 0
            model = Model()
            model.blocks[1].register_forward_pre_hook(lambda *_: setattr(clock, "now", clock.now + 100))
            patcher = types.SimpleNamespace(model=types.SimpleNamespace(diffusion_model=model), get_free_memory=None)
            own = Member(patcher, end, (1, 1))
            with own.dividing(0, None):
                for control_seconds in (3, 4):
                    clock.now += control_seconds
                    model(X, transformer_options={})
                end.broadcast(0)
            return own.undivided_seconds

        self.assertEqual(run_members(2, work, slot_bytes=1 << 16), [7, 7])

    def test_a_buffer_for_the_outputs_of_blocks_costs_no_exchange(self):
        for output in self.divide(Model(has_buffer=True), is_checked=False):
            torch.testing.assert_close(output, self.compute_whole(Model()))
        self.assertEqual(self.exchange_count, 5)

    def test_a_model_sees_what_a_block_has_changed_in_place(self):
        class InPlace(Model):
            def forward(self, x, transformer_options):
                padded = torch.cat([x, x], 2)
                x = padded[..., :WIDTH] if self.has_buffer else x.clone()
                for block in self.blocks:
                    block(x, transformer_options)
                return x + padded[..., :WIDTH]

        for is_view in (False, True):
            torch.testing.assert_close(self.divide(InPlace(is_view))[0], self.compute_whole(InPlace(is_view)))

    def test_a_tensor_that_outlasts_the_forward_is_whole_again(self):
        class Keeping(Model):
            def forward(self, x, transformer_options):
                self.kept = x.clone()
                return self.blocks[0].qkv(self.blocks[1](self.kept, transformer_options))

        self.divide(Keeping())
        self.assertIs(type(self.models[0].kept), torch.Tensor)
        self.assertEqual(self.models[0].kept.shape, X.shape)

    def test_a_controlnet_may_call_the_models_blocks_and_add_to_their_outputs(self):
        class Controlled(Model):
            def __call__(self, x, transformer_options):
                residuals = [self.blocks[0](x * scale, {}) for scale in (0.5, 2)]  # ComfyUI does that before a forward.
                return super().__call__(x, transformer_options=transformer_options, residuals=residuals)

            def forward(self, x, transformer_options, residuals):
                x = x.clone()
                for block, residual in zip(self.blocks, residuals):
                    x = block(x, transformer_options)
                    x[:, 24:] += residual[:, 24:]  # The first tokens stand for a text.
                return x

        expected = self.compute_whole(Controlled())
        for output in self.divide(Controlled()):
            torch.testing.assert_close(output, expected)
        self.assertEqual(self.models[1].blocks[0].qkv.token_counts[:3], [1024, 1024, 256])

    def test_few_tokens_stay_whole(self):
        outputs = self.divide(Model(), x=X[:, :1023])
        self.assertTrue(outputs[0].equal(self.compute_whole(Model(), X[:, :1023])))
        self.assertEqual(self.exchange_count, 0)

    def test_only_comfyui_computes_a_whole_block_and_only_one_of_each_kind(self):
        torch.testing.assert_close(self.divide(Model())[0], self.compute_whole(Model()))
        counts = [[block.qkv.token_counts for block in model.blocks] for model in self.models]
        self.assertEqual(counts[0][0][:3], [768, 1024, 768])
        self.assertEqual((counts[0][1:], counts[1]), ([[768]] * 3, [[256] * 2, [256], [256], [256]]))

    def test_a_fault_in_a_later_block_of_another_kind_is_refused(self):
        class Centred(Linear):
            def forward(self, x):
                return super().forward(x + 10 * x.cumsum(1) / x.shape[1])

        model = Model()
        model.blocks[2].qkv.__class__ = Centred
        own, other = self.divide(model)
        self.assertIsInstance(own, tokens.Refused)
        self.assertRegex(str(own), r"a divided block differs from the whole one by \d+\.\d%")
        self.assertIsInstance(other, MemberLost)

    def test_a_layer_after_the_blocks_that_combines_tokens_is_refused(self):
        class Centred(torch.nn.Linear):
            def forward(self, x):
                return super().forward(x - x[:, :1])

        class Headed(Model):
            def forward(self, x, transformer_options):
                return self.head(super().forward(x, transformer_options))

        model = Headed()
        model.head = torch.nn.Linear(WIDTH, WIDTH)
        torch.testing.assert_close(self.divide(model)[0], self.compute_whole(model))
        model.head.__class__ = Centred
        self.assertRegex(repr(self.divide(model)[0]), "Refused.*operation outside the blocks differs")

    def test_a_wrong_rule_between_the_blocks_is_refused(self):
        class Controlled(Model):
            def forward(self, x, transformer_options):
                hint, x = x.flip(1), x.clone()
                for block in self.blocks:
                    x = block(x, transformer_options)
                    x[:, 100:] += hint[:, 100:]
                    x += torch.empty_like(x).zero_() * torch.full_like(hint, -torch.inf).add(x).exp()
                return x

        def select_first(whole, axis, runs, select=tokens.select_own):
            """It forgets a member's offset in the hint's slice."""
            own = select(whole, axis, runs)
            return whole.narrow(axis, 0, own.shape[axis]) if whole.shape[axis] == 924 else own

        torch.testing.assert_close(self.divide(Controlled())[0], self.compute_whole(Controlled()))
        self.patch(tokens, "select_own", select_first)
        self.assertRegex(repr(self.divide(Controlled())[0]), "Refused.*operation outside the blocks differs")

    def test_an_operation_after_each_block_is_checked_once(self):
        class Scaled(Model):
            def forward(self, x, transformer_options):
                x = x.clone()
                for index, block in enumerate(self.blocks):
                    x = block(x, transformer_options)
                    x = x * 2 if index == 0 or self.has_buffer else x
                return x

        counts = []
        for scales_each in (False, True):
            with mock.patch.object(block_check, "measure_error", wraps=block_check.measure_error) as measure:
                self.divide(Scaled(scales_each))
            counts.append(measure.call_count)
        self.assertEqual(counts, [2, 2])

    def test_a_partner_that_alone_multiplies_in_nvfp4_refuses(self):
        def quantise(model, rank):
            vars(model.blocks[0].out).update(quant_format="nvfp4", _full_precision_mm=rank == 0)

        own, other = self.divide(Model(), change=quantise)
        self.assertEqual((type(own), str(other)), (MemberLost, "an NVFP4 layer takes its scale from all tokens"))

    def test_a_partner_with_wrong_products_is_refused(self):
        for factor in (-1, float("nan")):

            def spoil(model, rank, factor=factor):
                model.blocks[0].out.weight.data *= factor if rank else 1

            self.assertIsInstance(self.divide(Model(), change=spoil)[0], tokens.Refused)

    def test_weights_that_comfyui_patches_during_a_run_pass(self):
        class Rounding(Linear):
            """Its first run has the exact LoRA, and stores it rounded."""

            def forward(self, x):
                return super().forward(x) * (1.2 if self.token_counts[1:] else 1)

        class Offloaded(Linear):
            """Each run adds the LoRA to the prefetched weight."""

            def forward(self, x):
                return super().forward(x) * self._prefetch["xfer_dest"].add_(0.2)

        for cls in (Rounding, Offloaded):
            model = Model()
            layer = model.blocks[0].qkv
            layer.__class__ = cls
            layer.weight_lowvram_function = print
            layer._prefetch = {"xfer_dest": torch.ones(1), "signature": None, "resident": False}
            self.assertIsInstance(self.divide(model)[0], torch.Tensor, cls)

    def test_a_failed_step_leaves_the_model_as_it_was(self):
        def fail(model, rank):
            if rank:
                model.blocks[2].forward = mock.Mock(side_effect=torch.OutOfMemoryError)

        own, other = self.divide(Model(has_buffer=True), change=fail)
        self.assertEqual((type(own), own.rank, type(other)), (MemberLost, 1, torch.OutOfMemoryError))
        self.assertEqual([module for module in self.models[0].modules() if "forward" in vars(module)], [])
        self.assertIsInstance(self.models[1].blocks[2].forward, mock.Mock)
        self.assertTrue(self.compute_whole(self.models[0]).equal(self.compute_whole(Model())))

    def divide_with_times(self, whole, divided):
        """The times of ComfyUI's whole and divided runs of the check are given."""
        times = {False: list(whole), True: list(divided)}
        run = BlockCheck._time

        def time_block(check, forward, call, is_shared=False):
            result, _ = run(check, forward, call, is_shared)
            return result, 1.0 if tokens.require_group().rank else times[is_shared].pop(0)

        with mock.patch.object(BlockCheck, "_time", time_block), mock.patch.object(block_check, "MIN_SPEEDUP", 1.1):
            own = self.divide(Model(), (1, 1))[0]
        self.assertEqual(times, {False: [], True: []})
        return own

    def test_a_slow_division_ends_at_the_first_block(self):
        self.assertIsInstance(self.divide_with_times([10], [9.5, 9.2]), TooSlow)
        self.assertEqual(self.models[0].blocks[1].qkv.token_counts, [])

    def test_one_disturbed_run_decides_nothing(self):
        self.assertIsInstance(self.divide_with_times([10], [30, 6]), torch.Tensor)
        self.assertIsInstance(self.divide_with_times([500, 10], [12, 12]), TooSlow)
        self.assertIsInstance(self.divide_with_times([0.06, 0.032], [0.035, 0.035]), TooSlow)


class Obstacles(unittest.TestCase):
    def find(self, options=(), **attributes):
        model = Model()
        model.blocks[1].out = type(attributes.pop("cls", "Linear"), (torch.nn.Module,), {})()
        vars(model.blocks[1].out).update(attributes)
        return blocks.find_obstacle(model, dict(options))

    def test_layers_that_need_all_tokens(self):
        self.assertEqual(self.find(), "")
        self.assertEqual(self.find(quant_format="nvfp4"), "an NVFP4 layer takes its scale from all tokens")
        self.assertEqual(self.find(quant_format="nvfp4", input_scale=1.0), "")
        self.assertEqual(self.find(quant_format="nvfp4", _full_precision_mm=True), "")
        self.assertEqual(self.find(_compiled_call_impl=print), "it is compiled")

    def test_the_kernel_of_a_file_is_never_replaced(self):
        self.assertEqual(self.find(cls="ComfyAttention", function=print), "its file selects an attention kernel")
        self.assertEqual(self.find({speed.OVERRIDE: print}, cls="ComfyAttention", function=print), "")

    def test_a_forward_that_assigns_to_its_model_or_block_keeps_state(self):
        class Remembering(Model):
            def forward(self, x, transformer_options):
                return self.remember(super().forward(x, transformer_options))

            def remember(self, x):
                self.previous = x

        class Derived(Remembering):
            def forward(self, *args):
                return super().forward(*args)

        class Indexing(Block):
            def forward(self, x, options):
                self.results[len(x)] = x

        def skip_steps(self, x, transformer_options):
            self.step_count += 1

        with_block, replaced = Model(), Model()
        with_block.blocks[2].__class__ = Indexing
        replaced.forward = types.MethodType(skip_steps, replaced)
        for model in (Remembering(), Derived(), with_block, replaced):
            self.assertEqual(blocks.find_obstacle(model, {}), "it keeps a cache between steps", type(model))

    def test_an_attribute_that_no_forward_assigns_is_no_state(self):
        class Configurable(Model):
            def configure(self):
                self.cache_dtype = torch.float16

        model = Configurable()
        model.configure()
        self.assertEqual(blocks.find_obstacle(model, {}), "")
