# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Operations on divided tensors give the results of whole ones, and only some need an exchange."""

import random
import unittest
from unittest import mock

import torch
from torch.nn import functional

from comfyui.shared_forward import attention, tokens

from .members import run_divided

TOKENS = 12  # It equals the number of features, so that a rule cannot find the tokens by their number.
X, OTHER, WEIGHT = (torch.randn(shape, generator=torch.Generator().manual_seed(len(shape) + shape[0])) for shape in
                    ((2, TOKENS, TOKENS), (1, TOKENS, TOKENS), (TOKENS, TOKENS)))  # fmt: skip
SHARES = ((1, 1), (73, 27), (4, 3, 2, 1))


def add_to_slice(x):
    x[:, 3:7] += OTHER[:, :4]
    return x


def assign_features(x):
    x[..., :5] = x[..., 5:10] * 2
    return x


def rotate(x):
    rotations = torch.polar(torch.ones(TOKENS, 6), WEIGHT[:, :6])
    return torch.view_as_real(torch.view_as_complex(x.reshape(2, TOKENS, 6, 2).contiguous()) * rotations).flatten(2)


def mix_tokens_in_place(x):
    return x.cumsum_(1)


# Each keeps the shape of X.
LOCAL = {
    "elementwise": lambda x: torch.addcmul(x, x.sigmoid(), OTHER) - WEIGHT[0],
    "linear": lambda x: functional.linear(x, WEIGHT, WEIGHT[0]) / 3,
    "norms": lambda x: torch.rms_norm(functional.layer_norm(x, [TOKENS]), [TOKENS]) + functional.normalize(x, dim=2),
    "reduction": lambda x: x - x.mean(-1, keepdim=True) + x.sum(0)[None].softmax(-1),
    "heads": lambda x: x.view(2, TOKENS, 3, 4).transpose(1, 2).flatten(0, 1).view(2, 3, TOKENS, 4).permute(0, 2, 1, 3)
    .reshape(X.shape),
    "features": lambda x: torch.cat(x.chunk(3, -1)[::-1], -1),
    "text": lambda x: torch.cat([OTHER[:, :5].expand(2, -1, -1), x], 1).tanh().split([5, TOKENS], 1)[1],
    "reordered tokens": lambda x: torch.cat([x[:, 7:], x[:, :7]], 1),
    "stack": lambda x: torch.stack(x.unbind(0)[::-1]),
    "repeat": lambda x: x[:1].repeat(2, 1, 1).double().float(),
    "slice in place": add_to_slice,
    "features in place": assign_features,
    "complex": rotate,
}  # fmt: skip
GATHERING = {
    "attention": lambda x: functional.scaled_dot_product_attention(x, x * 2, x, OTHER),
    "causal attention": lambda x: functional.scaled_dot_product_attention(x, x, x, is_causal=True),
    "mean of tokens": lambda x: x - x.mean(1, keepdim=True),
    "norm of tokens": lambda x: functional.layer_norm(x, [TOKENS, TOKENS]) + x,
    "linear over tokens": lambda x: functional.linear(x.transpose(1, 2), WEIGHT) / 3 + x,
    "transposed sum": lambda x: x.transpose(1, 2) + x,
    "grid": lambda x: x.reshape(2, 3, 4, TOKENS).flip(1).reshape(X.shape) + x,
    "every other token": lambda x: x[:, ::2].repeat(1, 2, 1) + x,
    "first token": lambda x: x[:, :1] * x,
    "value": lambda x: x * (1 if x.max() > 0 else 2),
    "tokens in place": mix_tokens_in_place,
}


class Rules(unittest.TestCase):
    def compare(self, shares, *functions):
        """Returns the number of exchanges."""

        def apply(x):
            for function in functions:
                x = function(x)
            return x

        expected = apply(X.clone())
        results = run_divided(shares, lambda: apply(tokens.divide(X, 1)))
        for result, _ in results:
            torch.testing.assert_close(result, expected, rtol=1e-4, atol=1e-4)
        return results[0][1]

    def test_operations_on_single_tokens_need_no_exchange(self):
        for name, function in LOCAL.items():
            for shares in SHARES:
                with self.subTest(name, shares=shares):
                    self.assertEqual(self.compare(shares, function), 0)

    def test_operations_that_combine_tokens_gather_them(self):
        for name, function in GATHERING.items():
            for shares in SHARES:
                with self.subTest(name, shares=shares):
                    self.assertGreater(self.compare(shares, function), 0)

    def test_random_sequences(self):
        functions = LOCAL | GATHERING
        for seed in range(25):
            draws = random.Random(seed)
            names = draws.choices(sorted(functions), k=4)
            with self.subTest(names):
                steps = [step for name in names for step in (functions[name], torch.Tensor.tanh)]
                self.compare(draws.choice(SHARES), *steps)

    def test_fewer_tokens_than_members(self):
        self.compare((1, 1, 1, 1), lambda x: functional.scaled_dot_product_attention(x[:, 5:7], x, x))
        self.assertEqual(tokens.partition(2, (1, 1, 1, 1)), ((0, 1), (1, 1)))

    def test_a_write_that_would_be_lost_is_refused(self):
        with self.assertRaisesRegex(tokens.Refused, "changes all tokens through a view, with mul_"):
            run_divided((1, 1), lambda: tokens.divide(X, 1).view(2, 3, 4, TOKENS).mul_(2))

    def test_a_kernel_cannot_read_the_memory(self):
        for read in (lambda x: x.data_ptr(), lambda x: x.__dlpack__()):
            with self.assertRaisesRegex(tokens.Refused, "directly from memory"):
                run_divided((1, 1), lambda read=read: read(tokens.divide(X, 1)))

    def test_long_axes_are_split_at_multiples_of_128(self):
        self.assertEqual(tokens.partition(32_760, (72, 28)), ((0, 23_552), (1, 9_208)))
        self.assertEqual(tokens.partition(4096, (98, 1, 1)), ((0, 3840), (1, 128), (2, 128)))
        self.assertEqual(tokens.partition(100, (1, 1, 98)), ((0, 1), (1, 1), (2, 98)))


def attend(q, k, v, heads, mask=None, attn_precision=None, skip_reshape=False, skip_output_reshape=False):
    """Has the signature of ComfyUI's kernels, and takes only plain tensors."""
    assert {type(each) for each in (q, k, v)} == {torch.Tensor}
    if not skip_reshape:
        q, k, v = (each.unflatten(2, (-1, q.shape[2] // heads)).transpose(1, 2) for each in (q, k, v))
    assert q.shape[1] == heads
    output = functional.scaled_dot_product_attention(q, k, v, mask, enable_gqa=True)
    return output if skip_output_reshape else output.transpose(1, 2).flatten(2)


class Hook(unittest.TestCase):
    @mock.patch.object(attention, "MIN_GROUP_BYTES", 1)
    def test_groups_of_heads_give_the_whole_result(self):
        masks = {"none": None, "queries": torch.randn(2, 1, 9, 9), "heads": torch.randn(2, 12, 9, 9)}
        for key_heads, mask, groups in ((12, "none", 4), (3, "queries", 3), (1, "none", 1), (12, "heads", 1)):
            for skips in (False, True):
                with self.subTest(key_heads=key_heads, mask=mask, skips=skips):
                    operands = [torch.randn(2, count, 9, 4) for count in (12, key_heads, key_heads)]
                    operands = operands if skips else [each.transpose(1, 2).flatten(2) for each in operands]
                    options = {"mask": masks[mask], "skip_reshape": skips, "skip_output_reshape": skips}

                    def work(operands=operands, options=options):
                        divided = [tokens.divide(each, each.ndim - 2) for each in operands]
                        return attention.override(None, attend, *divided, 12, **options)

                    for result, count in run_divided((2, 1), work):
                        torch.testing.assert_close(result, attend(*operands, 12, **options))
                        self.assertEqual(count, groups)

    def test_the_users_kernel_stays(self):
        def kernel(function, *args):
            return function(*args) + 1

        def work():
            return attention.override(kernel, attend, *[tokens.divide(X, 1)] * 3, 3)

        torch.testing.assert_close(run_divided((1, 1), work)[0][0], attend(X, X, X, 3) + 1)
