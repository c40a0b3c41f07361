# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks the previews of a prompt that waits for its job, whichever process computes that job."""

from comfyui.prompts.graph import with_inputs

from .workflows import find_seed, make_prompt

STEPS = 16  # The child needs some of them to read that ComfyUI waits.
EARLY_STEPS = 6  # After so many, ComfyUI expects the job to finish sooner than it would itself.


def list_previews(events):
    return [(event["step"], event["mean"]) for event in events if event["kind"] == "preview"]


def assert_live(test, rig, prompt):
    """Requires ComfyUI's callback to get a step's latent while the job is unfinished, and no step twice."""
    comfyui = rig.comfyui
    prompt["sampler"]["inputs"]["steps"] = STEPS
    seed = find_seed(prompt)
    rig.warm_up({**prompt, "sampler": with_inputs(prompt["sampler"], {"seed": find_seed(make_prompt())})})
    prompt_id, _ = rig.begin_wait(prompt, EARLY_STEPS)
    start = len(comfyui.read_events())
    for step in range(EARLY_STEPS + 1, STEPS):
        comfyui.close_gate("child", seed, step)
        comfyui.open_gate(comfyui.gates / f"child-{seed}-{step - 1}")
        rig.wait_for_job(prompt_id, step)
    comfyui.wait_until("ComfyUI shows a preview", lambda: list_previews(comfyui.read_events()[start:]))
    for gate in list(comfyui.gates.iterdir()):
        comfyui.open_gate(gate)
    served = comfyui.wait_for_result(prompt_id)
    test.assertEqual((served.local_steps, served.cluster_steps), (0, 0), comfyui.read_log())
    shown = list_previews(served.events)
    steps = [step for step, _ in shown]
    test.assertEqual(steps, sorted({*steps, STEPS - 1}))
    expected = dict(list_previews(rig.alone.run(prompt).events))
    for step, mean in shown:
        test.assertAlmostEqual(mean, expected[step], delta=1e-4)
