# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""Checks that the tests notice deliberate faults in sampling ahead: python comfyui/tests/mutations.py [NAME ...]

Each fault is a text replacement in a temporary copy of the pack, and names the test that must then fail.
It needs the Python and the DISTORCH_BIN of run.py. Each fault takes under a minute.
"""

import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

PACK = pathlib.Path(__file__).resolve().parents[1]
HANG_SECONDS = "30"  # Many faults make a test wait for something that never happens.
SERVED = "test_queue.Queue.test_the_other_pc_samples_the_waiting_prompts"
WRONG_JOBS = "test_queue_faults.WrongJobs"
LOST_JOBS = "test_queue_faults.LostChildJobs"
SPLIT_MODELS = "test_split_models.SplitModels"
NODE_STATE = "test_node_state.DirectChild"
FAILURES = "test_job_failures.Jobs"
DIRECT_QUEUE = "test_direct_queue.DirectQueue"
LATER_NOISE = "test_direct_calls.Noise.test_a_generator_continues_from_the_state_of_comfyuis_gpu"
PACKS_NODES = "test_shared_steps.PacksNodes"
ACCESS = "test_http_routes.AccessLevels.test_each_route_admits_only_its_callers"


class Fault(NamedTuple):
    file: str  # relative to the pack
    old: str  # occurs once in that file
    new: str
    test: str

    def apply(self, source):
        if source.count(self.old) != 1:
            raise ValueError(f"{self.file} has not exactly one {self.old!r}: update {__file__}")
        return source.replace(self.old, self.new)


FAULTS = {
    "misspelt-setting": Fault("workers/settings.py", '"distorch.useOtherPCs"', '"distorch.useOtherPcs"', SERVED),
    "crashing-child": Fault("workers/child/worker.py", "self._job = job", "self._job = {}", SERVED),
    "unprepared-turn": Fault("executor/followed_prompt.py", "turn.prepare(must_stay)", "self.prompt", SERVED),
    "no-adoption": Fault("executor/ways/adopted_job.py", "self._adoption.run(node, call, ", "call(", SERVED),
    "replaced-model": Fault(
        "node_outputs/outputs/tracer.py",
        '[data, self._stamp_files({"inputs": data})]',
        "[data]",
        f"{WRONG_JOBS}.test_the_outputs_of_a_replaced_model_are_not_used",
    ),
    "no-restart": Fault(
        "executor/ways/split_model.py",
        "return Restart(None, reason)",
        "return None",
        f"{SPLIT_MODELS}.test_a_prompt_restarts_in_comfyui_after_its_pc_is_lost",
    ),
    "awaited-lost-pc": Fault(
        "scheduler/cluster_events.py",
        "    _stop_lost_split_model(state)\n",
        "",
        f"{SPLIT_MODELS}.test_a_prompt_restarts_in_comfyui_after_its_pc_is_lost",
    ),
    "ignored-node-inputs": Fault(
        "executor/output_adoption.py",
        'find_difference(own["key"], of_child["key"])',
        'find_difference(own["key"], own["key"])',
        f"{DIRECT_QUEUE}.test_node_outputs_of_other_inputs_are_not_used",
    ),
    "ignored-node-files": Fault(
        "executor/output_adoption.py",
        'find_changed(result["files"])',
        "find_changed({})",
        f"{DIRECT_QUEUE}.test_node_outputs_are_void_after_a_change_of_a_file",
    ),
    "stale-childs-model": Fault(
        "workers/child/worker.py",
        " or has_stale_models",
        "",
        f"{DIRECT_QUEUE}.test_a_child_reloads_a_model_that_an_earlier_job_has_changed",
    ),
    "inherited-fp16-accumulation": Fault(
        "workers/child/job_settings.py",
        'self._initial if job["adoptable"] is None',
        'torch_settings.read() if job["adoptable"] is None',
        "test_guest_queue.GuestPrecision",
    ),
    "no-model-calls": Fault("node_outputs/calls/interception.py", "        _intercept_methods()\n", "", SERVED),
    "skipped-replacement": Fault(
        "executor/output_adoption.py",
        "self._compare_code(of_child)",
        "pass",
        "test_queue.Queue.test_a_function_that_only_comfyui_has_replaced_is_never_skipped",
    ),
    "ignored-patches": Fault(
        "shared_forward/models.py",
        'if lineage.find_difference(own["patches"], other["patches"]):',
        "if False:",
        "test_call_keys.Identities.test_a_patch_of_the_cached_model_is_a_difference",
    ),
    "cached-exclusion": Fault(
        "executor/hooks.py",
        "self._evict_excluded(executor)",
        "pass",
        "test_queue_faults.Exclusions.test_an_excluded_pcs_results_leave_the_cache",
    ),
    "rewritten-prompt": Fault("node_outputs/user_prompt.py", "        overlay.attach()\n", "", SERVED),
    "shared-turn": Fault(
        "executor/followed_prompt.py",
        "self._on_switch(self, True)",
        "pass",
        "test_prompts_in_flight.InFlight.test_both_take_their_jobs_whichever_continues_first",
    ),
    "excluded-texts": Fault(
        "scheduler/cluster_events.py",
        "if set(household.excluded) - set(state.household.excluded):",
        "if False:",
        "test_job_data.Prepared.test_exclusion_discards_finished_answers_and_encoded_texts",
    ),
    "counted-outage": Fault(
        "scheduler/workers/jobs.py",
        "if job.failure.stage in failures.OUTAGE_STAGES:",
        "if False:",
        f"{FAILURES}.test_outage_is_always_retried",
    ),
    "endless-retries": Fault(
        "scheduler/placement/outlook.py",
        "for gpu in warm if state.may_take(plan, gpu)}",
        "for gpu in warm}",
        f"{FAILURES}.test_workflow_that_begins_to_fail_on_a_warm_gpu_gets_few_more_jobs",
    ),
    "cached-fallback": Fault(
        "executor/substituter.py",
        "self._generation += 1",
        "pass",
        "executor.test_kept_models.MissedJob.test_comfyuis_encoding_is_not_taken_for_the_next_jobs",
    ),
    "ignored-gap": Fault(
        "lookahead/child/program.py",
        ' if not gaps or name in setup["trusted"]}',
        "}",
        "test_queue_faults.ConfinementGap.test_a_child_imports_an_unknown_pack_only_after_the_user_has_allowed_it",
    ),
    "cached-sampler": Fault(
        "workers/child/worker.py",
        "cache.set_local(node, None)",
        "pass",
        f"{LOST_JOBS}.test_a_deleted_prompt_is_sampled_again_if_it_returns",
    ),
    "job-without-worker": Fault(
        "scheduler/placement/filters.py",
        "if not state.settings.allows_direct_jobs:",
        "if False:",
        f"{SPLIT_MODELS}.test_run_on_repeats_a_cached_image_on_that_pc",
    ),
    "false-ready": Fault(
        "scheduler/workers/child_events.py",
        "if job.has_sampled:\n            checks.accept_as_proof",
        "if job.is_done:\n            checks.accept_as_proof",
        "test_readiness.Readiness.test_prompts_failed_job_is_no_proof",
    ),
    "leaked-prompt": Fault(
        "scheduler/workers/pool.py",
        "child.has_seen_prompt |= not job.is_built_in",
        "pass",
        "test_report_history.History.test_it_has_no_text_of_a_prompt",
    ),
    "redacted-warning": Fault(
        "scheduler/workers/pool.py",
        ", Topic.CHILD)",
        ")",
        "test_report_history.History.test_warning_about_a_child_is_not_redacted_word_by_word",
    ),
    "stale-output": Fault(
        "workers/processes/process.py",
        "self._output.clear()",
        "pass",
        "test_child_process.Pipes.test_crash_does_not_get_the_output_of_an_earlier_job",
    ),
    "no-early-input": Fault(
        "executor/early_inputs.py",
        "self._compute(item, missing, sampler)",
        "pass",
        f"{DIRECT_QUEUE}.test_a_packs_own_sampler_gets_an_upload",
    ),
    "endless-wait": Fault(
        "executor/ways/choice.py",
        "self.is_cancelled = True",
        "pass",
        f"{DIRECT_QUEUE}.test_cancel_ends_the_wait_for_a_chosen_gpu",
    ),
    "other-gpus-image": Fault(
        "executor/hooks.py",
        "if chosen.discards_cache:",
        "if False:",
        "test_route_queue.Routes.test_a_chosen_gpu_samples_again_although_the_cache_has_another_gpus_image",
    ),
    "mixed-rows": Fault(
        "executor/patched_rows.py",
        "self._refuse(Reason.MIXES_ROWS(node=self.patch.node))",
        "pass",
        f"{PACKS_NODES}.test_a_patch_that_mixes_rows_or_keeps_state_in_its_last_step_is_never_shared",
    ),
    "changed-by-sampler": Fault(
        "executor/shared_node.py",
        "and models.have_changed()",
        "and False",
        f"{PACKS_NODES}.test_a_detailer_that_changes_its_model_samples_in_comfyui",
    ),
    "other-changes": Fault(
        "executor/output_adoption.py",
        'own["changes"], of_child["changes"]',
        'own["changes"], own["changes"]',
        f"{DIRECT_QUEUE}.test_changed_modules_are_compared_behind_a_proxy",
    ),
    "other-state": Fault(
        "executor/output_adoption.py",
        "own.find_difference(used, instance, is_guest)",
        '""',
        f"{NODE_STATE}.test_a_changed_setting_gives_comfyuis_image",
    ),
    "other-data": Fault(
        "executor/output_adoption.py",
        '{} if self._plan.missing_files else result["generators_before"]',
        "{}",
        f"{NODE_STATE}.test_a_node_continues_comfyuis_generators",
    ),
    "own-generator": Fault("workers/child/noise.py", "generator.set_state(drawn.state)", "pass", LATER_NOISE),
    "equal-generator": Fault(
        "workers/child/noise.py", " and torch.equal(generator.get_state(), drawn.state)", "", LATER_NOISE
    ),
    "visitors-check": Fault(
        "setup/route_table.py", 'status": Route(Access.OWNER)', 'status": Route(Access.ANYONE)', ACCESS
    ),
    "remote-dashboard": Fault("setup/route_table.py", "if access is Access.LOCAL:", "if False:", ACCESS),
}


def run_with_fault(fault):
    """Returns the output of the fault's test, in a copy of the pack that has the fault."""
    with tempfile.TemporaryDirectory(prefix="distorch-fault-") as folder:
        root = pathlib.Path(folder)
        shutil.copytree(PACK, root / PACK.name, ignore=shutil.ignore_patterns("example_workflows", "__pycache__"))
        (root / "demo").symlink_to(PACK.parent / "demo")
        path = root / PACK.name / fault.file
        path.write_text(fault.apply(path.read_text(encoding="utf-8")), encoding="utf-8")
        defaults = {"DISTORCH_BIN": str(PACK.parent / "bin" / "distorch"), "DISTORCH_TEST_HANG_SECONDS": HANG_SECONDS}
        command = [sys.executable, root / PACK.name / "tests" / "run.py", fault.test]
        ended = subprocess.run(command, env={**defaults, **os.environ}, capture_output=True, text=True, check=False)
        return ended.stderr


def main(names):
    if unknown := sorted(set(names) - FAULTS.keys()):
        raise SystemExit(f"there is no fault {unknown[0]}: choose from {', '.join(FAULTS)}")
    missed = 0
    for name in names or FAULTS:
        output = run_with_fault(FAULTS[name])
        is_caught = re.search(r"^(FAIL|ERROR): test_", output, re.MULTILINE) is not None
        causes = re.findall(r"^\w*Error: .*", output, re.MULTILINE)  # shows whether it failed for the right reason
        print(f"{'caught' if is_caught else 'MISSED'}  {name:20}{causes[0][:140] if causes else ''}", flush=True)
        missed += not is_caught
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
