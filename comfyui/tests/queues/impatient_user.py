# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A node pack that stands for a user who clears ComfyUI's first prompt from the queue, and cancels the second one."""

import itertools

import execution
import script
import server

NODE_CLASS_MAPPINGS = {}
_counts = itertools.count(1)
_cancelled_ids = set()


def install(queue):
    put = queue.put
    acquire_turn = execution.PromptExecutor.acquire_turn

    def put_and_disturb(entry):
        count = next(_counts)
        script.record("queued", extra_data=entry[3])
        with queue.mutex:
            put(entry)
            if count == 1:
                queue.delete_queue_item(lambda _: True)
            elif count == 2:
                _cancelled_ids.add(entry[1])

    async def acquire_and_cancel(executor, run):
        await acquire_turn(executor, run)
        if run.prompt_id in _cancelled_ids:
            queue.interrupt_if_running(run.prompt_id)

    queue.put = put_and_disturb
    execution.PromptExecutor.acquire_turn = acquire_and_cancel


if script.name_process() == "parent":
    install(server.PromptServer.instance.prompt_queue)
