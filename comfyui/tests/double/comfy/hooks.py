# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Double: hooks whose keyframes follow each other, one for each new noise level."""

import types


class Keyframes:
    def __init__(self, strengths):
        self.strengths, self.index, self.sigma = strengths, -1, None
        self.keyframes = strengths

    def prepare_current_keyframe(self, sigma):
        if sigma != self.sigma:
            self.index, self.sigma = min(self.index + 1, len(self.strengths) - 1), sigma


class Hook:
    def __init__(self, weights, strengths=(1.0,), kind="weight"):
        self.weights, self.hook_keyframe = weights, Keyframes(strengths)
        self.hook_ref, self.hook_type = object(), types.SimpleNamespace(value=kind)

    @property
    def strength(self):
        return self.hook_keyframe.strengths[self.hook_keyframe.index]


class HookGroup:
    def __init__(self, *hooks):
        self.hooks = list(hooks)
