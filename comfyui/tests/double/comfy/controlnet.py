# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: the controls whose methods the pack wraps."""

from . import LocalOnly


class T2IAdapter:
    def get_control(self, x_noisy, t, cond, batched_number, transformer_options):
        raise LocalOnly


class ControlLora:
    def copy(self):
        raise LocalOnly

    def pre_run(self, model, percent_to_timestep_function):
        raise LocalOnly
