# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the handler of context windows. A window is a run of a latent's channels."""

import types

import torch


def list_windows(x):
    return [slice(start, start + 16) for start in range(0, x.shape[1] - 8, 8)]


def add_window(total, window, result):
    total[:, window] += result / 2


class IndexListContextHandler:
    def __init__(self):
        self.context_schedule = types.SimpleNamespace(func=list_windows)
        self.fuse_method = types.SimpleNamespace(func=add_window)
        self.callbacks, self._step = {}, 0

    def execute(self, calc_cond_batch, model, conds, x_in, timestep, model_options):
        totals = [torch.zeros_like(x_in) for _ in conds]
        for window in self.context_schedule.func(x_in):
            model_options["transformer_options"]["context_window"] = window
            results = calc_cond_batch(model, conds, x_in[:, window].clone(), timestep, model_options)
            for total, result in zip(totals, results):
                self.fuse_method.func(total, window, result)
        return totals
