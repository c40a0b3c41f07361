# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Divides a step between ComfyUI and its partners. It is a pure function of their shares."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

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
    """The partners of a sampling. Rows have one partner. Tokens have up to MAX_PARTNERS, all in ComfyUI's PC."""

    partners: tuple[Partner, ...]
    divides_tokens: bool = False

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
