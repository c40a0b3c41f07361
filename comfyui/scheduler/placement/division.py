# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a step between ComfyUI and its partners. It is a pure function of their shares."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple, TypeVar

T = TypeVar("T")

MAX_PARTNERS = 3
MIN_TOKENS = 1024  # A forward with fewer tokens is not divided by tokens.
# The exchanges of a forward on two equal GPUs take this time, plus this fraction of the forward on one GPU. Both are
# fitted to the operations and bytes of six full-size models, with FITTED_SLOT_RATE. The first divided block is timed.
EXCHANGE_SECONDS = 0.1
EXCHANGE_FRACTION = 0.03
FITTED_SLOT_RATE = 13e9  # Bytes per second of PCIe 4.0 x8.
MAX_KERNEL_SPEEDUP = 2.5  # Of 8-bit products and SageAttention together, which the agents' rates do not include.


class Partner(NamedTuple):
    """Another GPU whose child or guest computes a part of each of ComfyUI's steps."""

    gpu: str
    key: str  # Its GPU.key.
    percent: int  # Its part of the speed of all the team's GPUs, from 1 to 99.
    is_equal: bool  # It has ComfyUI's model of GPU and runtime, so ComfyUI can compute its rows with the same result.


class Team(NamedTuple):
    """The partners of a sampling. ComfyUI and they are its members, which form one or two groups of equal size.

    Two groups divide the rows of a step. The members of a group divide its rows by tokens, and are in ComfyUI's PC.
    """

    partners: tuple[Partner, ...]  # Those of ComfyUI's group are first.
    group_count: int = 2

    @property
    def divides_tokens(self) -> bool:
        return 1 + len(self.partners) > self.group_count

    @property
    def is_equal(self) -> bool:
        """Whether all partners round like ComfyUI."""
        return all(partner.is_equal for partner in self.partners)

    @property
    def decides_result(self) -> bool:
        """Whether a step rounds differently if ComfyUI computes it without this team."""
        return self.divides_tokens or not self.is_equal

    def list_shares(self) -> tuple[int, ...]:
        """Returns the percent of ComfyUI, and then that of each partner."""
        others = [partner.percent for partner in self.partners]
        return (100 - sum(others), *others)

    def list_gpus(self) -> list[str]:
        return [partner.gpu for partner in self.partners]

    def list_groups(self) -> list[Sequence[int]]:
        """Returns the members of each group. ComfyUI is member 0."""
        return split_groups(range(1 + len(self.partners)), self.group_count)

    def sum_shares(self, members: Sequence[int]) -> int:
        return sum(self.list_shares()[member] for member in members)

    def find_unequal_fraction(self, group: Sequence[int]) -> float:
        """Returns the fraction of a group's tokens that may round differently than in its first member."""
        is_equal = (True, *(partner.is_equal for partner in self.partners))
        unequal = [member for member in group[1:] if not (is_equal[group[0]] and is_equal[member])]
        return self.sum_shares(unequal) / self.sum_shares(group)


def split_groups(members: Sequence[T], count: int) -> list[Sequence[T]]:
    size = len(members) // count
    return [members[start : start + size] for start in range(0, len(members), size)]


class Division(NamedTuple):
    other_parts: int  # The partner computes so many of the last parts.
    speedup: float


def divide(parts: int, percent: int) -> Division:
    """Returns the fastest division of equal parts in which both GPUs get at least one. One part has no speedup."""
    slowdown = (100 - percent) / percent
    divisions = (Division(count, parts / max(parts - count, count * slowdown)) for count in range(1, parts))
    return max(divisions, key=lambda division: division.speedup, default=Division(0, 1.0))


def share_tokens(slowdowns: Sequence[float]) -> list[int]:
    """Returns the percent of each partner. A slowdown is a partner's time divided by ComfyUI's."""
    speed_sum = 1 + sum(1 / slowdown for slowdown in slowdowns)
    return [max(1, int(100 / (slowdown * speed_sum))) for slowdown in slowdowns]


def forecast_forward(whole_seconds: float, slowdowns: Sequence[float], slot_rates: Sequence[float] = ()) -> float:
    """Returns the seconds of a forward that is divided by tokens, given its time in ComfyUI alone.

    slot_rates has each member's bytes per second, or 0 if they are unknown. The smallest share and the slowest slot
    decide the time of the exchanges. A slot above the fitted rate gains little, because Python code then dominates.
    """
    percents = share_tokens(slowdowns)
    shares = [percent / 100 for percent in (100 - sum(percents), *percents)]
    seconds = [whole_seconds * slowdown for slowdown in (1.0, *slowdowns)]
    exchange_seconds = 2 * (1 - min(shares)) * (EXCHANGE_SECONDS + EXCHANGE_FRACTION * min(seconds))
    exchange_seconds *= FITTED_SLOT_RATE / min([FITTED_SLOT_RATE, *filter(None, slot_rates)])
    return max(share * each for share, each in zip(shares, seconds)) + exchange_seconds


def forecast_step(
    forward_seconds: float, forwards: int, slowdowns: Sequence[float], group_count: int, slot_rates: Sequence[float]
) -> float:
    """Returns the seconds of a team's step, or infinity if its forwards are too few for the groups.

    forward_seconds is one forward's time in ComfyUI alone. slot_rates begins with ComfyUI's. See forecast_forward.
    """
    groups = split_groups((1.0, *slowdowns), group_count)
    seconds = [
        forecast_forward(forward_seconds * first, [each / first for each in others], rates)
        for (first, *others), rates in zip(groups, split_groups(slot_rates, group_count))
    ]
    if group_count == 1:
        return forwards * seconds[0]
    percent = sum(share_tokens(slowdowns)[-len(groups[1]) :])
    other_count = divide(forwards, percent).other_parts
    return max((forwards - other_count) * seconds[0], other_count * seconds[1]) if other_count else math.inf
