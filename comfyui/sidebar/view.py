# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The types of the field view of GET /distorch/sidebar. web/view.js has the same types for the page.

The view has every text of the tab, so the page decides nothing. Other programs should read the other fields.
"""

from __future__ import annotations

import dataclasses
import enum
from typing import Any

MAX_NAME_CHARACTERS = 40
MAX_LINE_CHARACTERS = 130  # This is the limit of a text that is not folded.
MAX_DETAIL_CHARACTERS = 2000


class Tone(str, enum.Enum):
    """The colour of a status."""

    IDLE = "idle"
    READY = "ready"
    BUSY = "busy"
    WARNING = "warning"
    FAULT = "fault"


class Action(str, enum.Enum):
    """The effect of a button. The comments name its arguments."""

    TURN_ON = "turn_on"  # It takes the id of a boolean setting.
    USE_GPU = "use_gpu"  # It takes a GPU's key.
    CHOOSE_AUTOMATIC = "choose_automatic"  # It takes the name of a model with its own route, or "".
    RETRY = "retry"
    CHANGE_CHECK = "change_check"  # It takes a GPU's name, and an action of checks/status.py.
    RUN_ON = "run_on"  # It takes a GPU's name.
    ALLOW_PACKS = "allow_packs"  # It takes the packs' names.
    SHOW_DETAILS = "show_details"
    COPY_REPORT = "copy_report"
    SAVE_REPORT = "save_report"
    START_CHECK = "start_check"
    SHOW_CHECK = "show_check"
    UNLOAD = "unload"
    OPEN_DASHBOARD = "open_dashboard"


@dataclasses.dataclass(frozen=True)
class Button:
    label: str
    action: Action
    values: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class Bar:
    fraction: float | None  # None if the progress is not known.
    label: str = ""
    value: str = ""
    is_baseline: bool = False  # The other bars are compared with it.


@dataclasses.dataclass(frozen=True)
class Item:
    """A notice, or an entry of a folded section. Backticks in lines mark commands."""

    title: str
    value: str = ""
    tone: Tone = Tone.IDLE
    bars: tuple[Bar, ...] = ()
    lines: tuple[str, ...] = ()
    buttons: tuple[Button, ...] = ()
    details: tuple[str, ...] = ()  # These lines are folded.


@dataclasses.dataclass(frozen=True)
class Status:
    """The unfolded part of a GPU's row. It has a bar only while the GPU works."""

    code: str  # It names the situation for tests.
    tone: Tone
    text: str
    hint: str = ""
    bar: Bar | None = None
    buttons: tuple[Button, ...] = ()
    details: tuple[str, ...] = ()  # These lines are folded.


@dataclasses.dataclass(frozen=True)
class Row:
    key: str  # It is the GPU's key in the setting distorch.gpus if the row has a switch.
    name: str
    model: str
    status: Status
    is_on: bool | None = None  # None if the row has no switch.
    check_state: str = ""  # See checks/status.py.
    details: tuple[str, ...] = ()
    folded_buttons: tuple[Button, ...] = ()


@dataclasses.dataclass(frozen=True)
class Switch:
    setting: str
    label: str
    is_on: bool
    hint: str = ""


@dataclasses.dataclass(frozen=True)
class Choice:
    value: str
    label: str


@dataclasses.dataclass(frozen=True)
class Route:
    """The menu, and the next prompt's route."""

    choice: str
    choices: tuple[Choice, ...]
    model: str
    is_for_model: bool
    asks_about_videos: bool
    offers_together: bool  # One click chooses All together.
    title: str
    is_preview: bool = False  # It describes the open workflow, and not the last prompt.
    place: str = ""  # It is here, elsewhere or together, or "" without a prompt.
    headline: str = ""
    reason: str = ""
    warning: str = ""
    comparison: tuple[str, ...] = ()  # These lines give the times while their bars are folded.
    times: tuple[Bar, ...] = ()
    details: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class Gain:
    title: str
    headline: str
    text: str
    is_queue: bool = False
    times: tuple[Bar, ...] = ()
    details: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class PastPrompt:
    """An entry of the list of past prompts."""

    key: str
    unix_time: float  # The page shows its end in the browser's time zone.
    title: str  # It is the name of its first file, if it has one.
    duration: str
    gpus: str
    reason: str
    warning: str = ""
    more_files: str = ""
    thumbnail: str = ""  # This is the route of ComfyUI that serves its first file, if that is an image.


@dataclasses.dataclass(frozen=True)
class Fold:
    key: str
    title: str
    items: tuple[Item, ...]
    badge: str = ""
    tone: Tone = Tone.IDLE
    prompts: tuple[PastPrompt, ...] = ()


@dataclasses.dataclass(frozen=True)
class PackQuestion:
    unanswered: tuple[str, ...] = ()
    risk: str = ""


@dataclasses.dataclass(frozen=True)
class Icon:
    """The badge on the sidebar's icon, which is also visible while the tab is closed."""

    text: str = ""  # There is no badge without it.
    tone: Tone = Tone.IDLE
    working_gpus: int = 0


@dataclasses.dataclass(frozen=True)
class View:
    """The parts of the tab from top to bottom. The page hides a part that is None or empty."""

    pack_question: PackQuestion = PackQuestion()
    switch: Switch | None = None
    alerts: tuple[Item, ...] = ()
    rows: tuple[Row, ...] = ()
    route: Route | None = None
    gain: Gain | None = None
    prepare_next: Switch | None = None
    check: Item | None = None
    links: tuple[Button, ...] = ()
    folds: tuple[Fold, ...] = ()
    icon: Icon = dataclasses.field(default_factory=Icon)

    def to_json(self) -> dict[str, Any]:
        return dataclasses.asdict(self)


RETRY = Button("Try again", Action.RETRY)
RETRY_WORKFLOW = Button("Try my other GPUs again", Action.RETRY)
COPY_REPORT = Button("Copy a report", Action.COPY_REPORT)
SAVE_REPORT = Button("Save a report", Action.SAVE_REPORT)


def shorten(text: str, limit: int = MAX_LINE_CHARACTERS) -> str:
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def shorten_name(name: str) -> str:
    return shorten(name, MAX_NAME_CHARACTERS)


def make_details(*texts: str) -> tuple[str, ...]:
    """Returns the lines of a folded part, without empty and repeated ones."""
    return tuple(dict.fromkeys(shorten(text, MAX_DETAIL_CHARACTERS) for text in texts if text))


def keep_if_long(text: str) -> str:
    """Returns a text for the details if shorten cuts it, and otherwise ""."""
    return text if len(text) > MAX_LINE_CHARACTERS else ""


def compare_times(rows: list[dict[str, Any]]) -> tuple[Bar, ...]:
    """Returns a bar for each row with a label, a time and a text. The last row is the baseline."""
    longest = max((row["time"] for row in rows), default=0.0) or 1.0
    return tuple(Bar(row["time"] / longest, shorten_name(row["label"]), row["text"], row is rows[-1]) for row in rows)
