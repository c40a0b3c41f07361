# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Turns the records of ComfyUI and of the endpoint into transcripts that must be equal.

Values that differ between two runs of one ComfyUI are masked. Every other masking names its intended difference.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from comparison.differences import require_documented
from comparison.session import Message, Observation, Record

TIMES = {"timestamp", "create_time", "execution_start_time", "execution_end_time"}
RANDOM_TEXTS = re.compile(r"(?<=_temp_)[a-z]{5}_\d{5}|(?<=sequence-gates-)\w+|(?<=/comfyui-)\d")
COUNTER = re.compile(r"(?<=_)\d{5}(?=_?\.)")
OUTCOMES = {"execution_start", "execution_success", "execution_error", "execution_interrupted"}

COUNTERS = require_documented("counters")
CACHES = require_documented("caches")
ORDER = require_documented("order")
WORDING = require_documented("wording")
QUEUED_JOBS = require_documented("queued-jobs")


class Transcript:
    """Masks one record. uncertain has the indices of the prompts for which the two servers' caches differed."""

    def __init__(self, record: Record, uncertain: set[int]) -> None:
        self.record = record
        self.uncertain = {record.prompt_ids[index] for index in uncertain}

    def mask_text(self, text: str) -> str:
        for index, prompt_id in enumerate(self.record.prompt_ids):
            text = text.replace(prompt_id, f"<prompt {index}>")
        text = RANDOM_TEXTS.sub("<random>", text)
        return text if self.record.is_on_one_worker else COUNTER.sub(f"<{COUNTERS}>", text)

    def mask_number(self, number: float) -> float:
        """Returns a queue number relative to the seed's first. A fraction is the client's own number."""
        if number % 1:
            return number
        return (abs(int(number)) - self.record.first_number) * (-1 if number < 0 else 1)

    def mask(self, value: Any) -> Any:
        if isinstance(value, str):
            return self.mask_text(value)
        if isinstance(value, list | tuple):
            if len(value) == 5 and value[1] in self.record.prompt_ids and isinstance(value[2], dict):  # a queue item
                value = [self.mask_number(value[0]), *value[1:4], sorted(value[4])]
            return [self.mask(item) for item in value]
        if isinstance(value, dict):
            return {self.mask_text(key): self.mask(self.mask_field(value, key)) for key in value}
        return value

    def mask_field(self, parent: dict[str, Any], key: str) -> Any:
        value = parent[key]
        if key in TIMES:
            return type(value).__name__
        if key == "is_changed":  # SaveImageWebsocket puts the time there, and NaN is not equal to itself.
            return "<volatile>"
        if key in ("number", "priority"):
            return self.mask_number(value)
        if key == "error" and isinstance(value, str) or key == "details" and parent["type"] == "missing_node_type":
            return f"<{WORDING}>"
        if key == "queue_pending":  # ComfyUI lists its heap.
            return sorted(value, key=lambda item: item[0])
        if key in ("nodes", "executed", "current_outputs") and parent.get("prompt_id") in self.uncertain:
            return f"<{CACHES}>"
        if key == "preview_output" and parent["id"] in self.uncertain:  # It is the output that ended first.
            return f"<{CACHES}>"
        if key in ("executed", "current_outputs", "dependent_outputs"):  # ComfyUI lists a set.
            return sorted(value)
        return value

    def describe_observation(self, observation: Observation) -> Any:
        body = observation.body
        if observation.request.startswith("GET /api/history") and self.record.is_on_one_worker:
            body = {"entries": body, ORDER: list(body)}
        if observation.request.startswith("GET /api/jobs/") and body.get("status") in ("pending", "in_progress"):
            body = body | {"workflow": f"<{QUEUED_JOBS}>"}
        if observation.owner is not None and body and "metadata" in body:
            prompt_id = self.record.prompt_ids[observation.owner]
            if prompt_id in self.uncertain or self.record.cached[prompt_id] and not self.record.is_on_one_worker:
                body = body | {"metadata": f"<{CACHES}>"}  # A cached file has the metadata of an earlier prompt.
        return self.mask({"status": observation.status, "body": body})

    def group_messages(self, messages: list[Message]) -> dict[str | None, list[Message]]:
        """Groups messages by prompt. A binary frame without an id belongs to the last `executing` message."""
        groups: dict[str | None, list[Message]] = {}
        current = None
        for message in messages:
            kind, data = message["type"], message["data"]
            if kind in ("status", "feature_flags"):
                continue
            prompt_id = data.get("prompt_id", current if kind.startswith("binary") else None)
            group = groups.setdefault(prompt_id, [])
            if kind == "executing" and prompt_id:
                current = prompt_id
                last = next((m for m in reversed(group) if m["type"] == kind), None)
                if message == last and not self.record.is_on_one_worker:
                    continue  # The endpoint repeats it when prompts alternate.
            if prompt_id not in self.uncertain or kind in OUTCOMES or kind == "executed" and data["output"]:
                group.append(message)
        return groups

    def describe_messages(self, client_id: str) -> Iterator[tuple[str, Any]]:
        groups = self.group_messages(self.record.messages[client_id])
        for prompt_id in [*self.record.prompt_ids, None]:
            messages = self.mask(groups.pop(prompt_id, []))
            if prompt_id is None and self.uncertain:
                continue
            if prompt_id in self.uncertain or prompt_id is None and not self.record.is_on_one_worker:
                messages.sort(key=lambda message: json.dumps(message, sort_keys=True))
            yield self.mask_text(f"messages of {prompt_id or 'no prompt'} to {client_id}"), messages
        yield f"messages of unknown prompts to {client_id}", groups

    def list_entries(self) -> Iterator[tuple[str, Any]]:
        """Yields a label and a masked value for each answer and each group of messages."""
        for observation in self.record.observations:
            yield self.mask_text(observation.request), self.describe_observation(observation)
        for client_id in self.record.messages:
            yield from self.describe_messages(client_id)


def find_difference(want: Any, got: Any, path: str = "") -> str | None:
    """Describes the first place at which two JSON values differ."""
    if isinstance(want, dict) and isinstance(got, dict):
        pairs = [(key, want.get(key, "<absent>"), got.get(key, "<absent>")) for key in want | got]
    elif isinstance(want, list) and isinstance(got, list):
        pairs = list(zip(range(len(want) + 1), [*want, "<end>"], [*got, "<end>"]))
    else:
        return None if want == got else f"at {path}\n  ComfyUI:  {json.dumps(want)}\n  endpoint: {json.dumps(got)}"
    for key, left, right in pairs:
        if difference := find_difference(left, right, f"{path}/{key}"):
            return difference
    return None


def compare_records(reference: Record, endpoint: Record) -> list[str]:
    """Returns the differences. After the first request that differs, the sequences are no longer comparable."""
    uncertain = {
        index
        for index, (left, right) in enumerate(zip(reference.prompt_ids, endpoint.prompt_ids))
        if not reference.is_on_one_worker and reference.cached.get(left) != endpoint.cached.get(right)
    }
    differences = []
    entries = [Transcript(record, uncertain).list_entries() for record in (reference, endpoint)]
    for (label, want), (other_label, got) in zip(*entries):
        if label != other_label:
            return [*differences, f"the sequences part\n  ComfyUI:  {label}\n  endpoint: {other_label}"]
        if difference := find_difference(want, got):
            differences.append(f"{label}\n  {difference}")
    return differences
