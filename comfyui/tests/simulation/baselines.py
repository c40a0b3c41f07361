# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""The alternatives to distorch. Each GPU has all files, and keeps its latest model between two queues."""

import collections


def run_dispatcher(household, gpus=None):
    """Returns the seconds of each queue if the next idle GPU takes the next prompt. An outage returns its prompt."""
    gpus = gpus or household.gpus
    loaded = {}
    cached = set()  # The models that ComfyUI's PC has read for earlier queues.
    durations = []
    for queue in household.queues:
        waiting = collections.deque((0.0, prompt) for prompt in queue)
        idle_at = {gpu.name: 0.0 for gpu in gpus}
        last_end = 0.0
        while waiting:
            queued_at, prompt = waiting.popleft()
            gpu = min(gpus, key=lambda each: idle_at[each.name])
            start = max(queued_at, idle_at[gpu.name])
            model = prompt.model
            saved_seconds = model.read_seconds if gpu.is_local and model in cached else 0.0
            load_seconds = 0.0 if loaded.get(gpu.name) == model else model.load_seconds - saved_seconds
            end = start + load_seconds + household.time_work(gpu, prompt).seconds
            loaded[gpu.name] = model
            idle_at[gpu.name] = end
            if outage := next((each for each in gpu.outages if each.start < end and start < each.end), None):
                waiting.append((max(start, outage.start), prompt))
                idle_at[gpu.name] = outage.end
            else:
                last_end = max(last_end, end)
        durations.append(last_end)
        cached.update(loaded[gpu.name] for gpu in gpus if gpu.is_local and gpu.name in loaded)
    return durations


def run_alone(household):
    return run_dispatcher(household, household.gpus[:1])
