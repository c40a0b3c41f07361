# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Remembers the place that has made each sampling, so that a picked image can be made again.

A sampling is named by the beginning of Queued.name_sampling, which covers its inputs. The driver stores the table.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from ...lru import LRU
from ...prompts import graph
from ...prompts.plan import Plan
from ..gpus import Household
from ..timing.estimates import TOGETHER
from ..timing.forecast import HERE
from .division import Partner, Team
from .routes import Engine, name_place

MAX_ORIGINS = 10_000
MAX_CACHED = 256
DIGEST_CHARACTERS = 16
# ComfyUI has shared its steps. The groups are the partner's percent, = for an equal GPU or / for another, and its key.
PARTNER_KEY = re.compile(r"\+([1-9][0-9]?)([=/])(.+)", re.DOTALL)
PARTNER_NAME = f"{name_place(HERE)} with "
# The key of a team that divides tokens has this mark for each group, and then a line of PARTNER_KEY for each partner.
TOKENS_MARK = "#"
NAME_SEPARATOR = " and "
STAMP_KEY = "distorch_samplings"  # It is a key in the field extra of a saved workflow.


class Origin(NamedTuple):
    key: str  # HERE, a GPU.key, TOGETHER followed by a digest of the GPUs' keys, or the key of a team.
    name: str  # For the user.
    engine: Engine
    shares: str = ""  # Each GPU's part of the tokens, if the result depends on that.


LOCAL = Origin(HERE, name_place(HERE), Engine.COMFYUI)
# ComfyUI has sampled after another GPU had failed. That GPU may have encoded the texts, so no route repeats the image.
AFTER_FAILURE = Origin(HERE, name_place(HERE), Engine.AGENT)


class StoredOrigins(NamedTuple):
    salt: str  # It is random, and never leaves this PC.
    by_sampling: Mapping[str, Origin]  # The oldest is first.


def make_origin(household: Household, place: str, engine: Engine) -> Origin:
    if place == HERE:
        return LOCAL if engine is Engine.COMFYUI else AFTER_FAILURE
    if place == TOGETHER:
        members = graph.digest(sorted(gpu.key or gpu.name for gpu in household.usable))
        return Origin(TOGETHER + members[:DIGEST_CHARACTERS], name_place(place), engine)
    gpu = household.find(place)
    return Origin(gpu.key if gpu and gpu.key else place, place, engine)


def make_shared_origin(team: Team) -> Origin:
    lines = (f"+{partner.percent}{'=' if partner.is_equal else '/'}{partner.key}" for partner in team.partners)
    key = (TOKENS_MARK * team.group_count if team.divides_tokens else "") + "\n".join(lines)
    return Origin(key, PARTNER_NAME + NAME_SEPARATOR.join(team.list_gpus()), Engine.COMFYUI)


def _match_partners(origin: Origin) -> list[re.Match[str]]:
    """Returns nothing unless the key is that of a valid team. It comes from a file."""
    marks = _count_marks(origin)
    lines = origin.key[marks:].split("\n") if marks else [origin.key]
    matches = [match for line in lines if (match := PARTNER_KEY.fullmatch(line))]
    has_groups = marks < 2 or (marks, len(lines)) == (2, 3)
    is_valid = has_groups and len(matches) == len(lines) and sum(int(match[1]) for match in matches) < 100
    return matches if is_valid else []


def _count_marks(origin: Origin) -> int:
    return len(origin.key) - len(origin.key.lstrip(TOKENS_MARK))


def read_team(household: Household, origin: Origin) -> Team | None:
    """Returns None unless ComfyUI has shared that sampling's steps. The partners may be absent now."""
    matches = _match_partners(origin)
    names = iter(origin.name.removeprefix(PARTNER_NAME).split(NAME_SEPARATOR, len(matches) - 1))
    partners = []
    for match in matches:
        stored_name = next(names, match[3])
        gpu = household.look_up(match[3])
        partners.append(Partner(gpu.name if gpu else stored_name, match[3], int(match[1]), match[2] == "="))
    return Team(tuple(partners), _count_marks(origin) or 2) if partners else None


def remove_team(origin: Origin) -> Origin:
    """Returns an origin without the division of its steps."""
    return LOCAL if _match_partners(origin) else origin._replace(shares="")


def find_workflow_extra(extra_data: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the field extra of the workflow that ComfyUI writes into a prompt's images, or None."""
    value: Any = extra_data
    for key in ("extra_pnginfo", "workflow", "extra"):
        value = value.get(key) if isinstance(value, dict) else None
    return value if isinstance(value, dict) else None


def read_stamp(extra_data: Mapping[str, Any], digest: str) -> str:
    """Returns the id that a workflow from a saved image has for a sampling, or ""."""
    stamps = (find_workflow_extra(extra_data) or {}).get(STAMP_KEY)
    stamp = stamps.get(digest[:DIGEST_CHARACTERS]) if isinstance(stamps, dict) else None
    return stamp if isinstance(stamp, str) else ""


def _name_workflow(plan: Plan) -> str:
    return graph.digest(sorted(plan.files))


class Origins:
    def __init__(self) -> None:
        self.is_restored = False
        self.has_changed = False  # Since the last call of export.
        self.cached: LRU[str, Origin] = LRU(MAX_CACHED)  # By digest: those of the results that ComfyUI may have cached.
        self.cached_members: dict[str, set[str]] = {}  # The same digests have the GPUs that have answered.
        self._salt = ""
        self._by_sampling: LRU[str, Origin] = LRU(MAX_ORIGINS)
        self._known: set[Origin] = set()

    def restore(self, stored: StoredOrigins) -> None:
        self.is_restored = True
        self._salt = stored.salt
        self._by_sampling.update({**stored.by_sampling, **self._by_sampling})
        self._known = set(self._by_sampling.values())

    def export(self) -> StoredOrigins:
        self.has_changed = False
        return StoredOrigins(self._salt, dict(self._by_sampling))

    def find(self, digest: str) -> Origin | None:
        return self._by_sampling.get(digest[:DIGEST_CHARACTERS])

    def record(self, digest: str, origin: Origin) -> None:
        self._by_sampling[digest[:DIGEST_CHARACTERS]] = origin
        self._known.add(origin)
        self.has_changed = True

    def forget(self, digest: str) -> None:
        self.has_changed |= self._by_sampling.pop(digest[:DIGEST_CHARACTERS], None) is not None

    def note_cached(self, digest: str, origin: Origin, members: set[str]) -> None:
        self.cached[digest] = origin
        self.cached_members = {key: gpus for key, gpus in self.cached_members.items() if key in self.cached}
        self.cached_members[digest] = members

    def find_current(self, plan: Plan) -> Origin:
        """Returns the place that the latest single prompt with a plan's diffusion models was given."""
        return self.find(_name_workflow(plan)) or LOCAL

    def set_current(self, plan: Plan, origin: Origin) -> None:
        self.record(_name_workflow(plan), origin)

    def make_stamp(self, digest: str, origin: Origin) -> str:
        """Returns an id for a published image. It differs for each sampling, so it links no two images to one PC."""
        shares = [origin.shares] if origin.shares else []  # The ids of earlier images have none.
        return graph.digest([self._salt, digest, origin.key, origin.engine.value, *shares])[:DIGEST_CHARACTERS]

    def resolve_stamp(self, digest: str, stamp: str) -> Origin | None:
        """Returns None for an image of another household."""
        return next((origin for origin in self._known if self.make_stamp(digest, origin) == stamp), None)

    def list_stamps(self, origins: Iterable[tuple[str, Origin]]) -> dict[str, str]:
        """Returns the value of STAMP_KEY for some digests and their origins."""
        return {digest[:DIGEST_CHARACTERS]: self.make_stamp(digest, origin) for digest, origin in origins}
