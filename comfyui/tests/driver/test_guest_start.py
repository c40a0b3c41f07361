# Copyright The distorch authors.
# SPDX-License-Identifier: GPL-3.0-or-later

"""A guest's start is repeated while the agent's models leave its GPU. A failure would suspend its jobs."""

import unittest
from unittest import mock

from comfyui.errors import ClusterError
from comfyui.scheduler import events
from comfyui.workers.processes import guest_link, guests

BUSY = ClusterError("the agent of attic has a model on cuda:0", "busy")


class Start(unittest.TestCase):
    def open_stream(self, *answers):
        self.waits = []
        with (
            mock.patch.object(guests.endpoint_state, "cluster"),
            mock.patch.object(guests.guest_routes, "open_stream", side_effect=answers),
        ):
            return guests.open_stream("attic", "cuda:0", self.waits.append)

    def test_it_waits_for_a_model_that_is_still_in_use(self):
        self.assertEqual(self.open_stream(BUSY, BUSY, "stream"), "stream")
        self.assertEqual(self.waits, [guests.BUSY_POLL_SECONDS] * 2)

    def test_it_gives_up_if_the_model_stays(self):
        with self.assertRaisesRegex(ClusterError, "has a model"):
            self.open_stream(*[BUSY] * 1000)
        self.assertEqual(sum(self.waits), guests.BUSY_SECONDS)

    def test_another_refusal_is_final(self):
        with self.assertRaisesRegex(ClusterError, "no consent"):
            self.open_stream(ClusterError("no consent", "not_allowed"), "stream")


class Exit(unittest.TestCase):
    def test_a_signal_and_an_exit_code_are_explained(self):
        for code, error in ((-1, "a signal has ended it, for example for lack of RAM"), (70, "exit code 70")):
            failure = guest_link._describe_exit({"code": "exited", "exit_code": code})
            self.assertEqual(failure.text, f"its child process has crashed: {error} (see distorch's log there)")


class LowRAM(unittest.TestCase):
    REFUSED = events.GuestRefused("attic", "that PC is short of RAM", lacks_ram=True)

    def setUp(self):
        self.posted = []
        self.guests = guests.Guests(self.posted.append, mock.Mock(), mock.Mock())
        self.job_run = guests._Run(mock.Mock(job=mock.Mock(id=1, gpu="attic", device="cuda:0")), mock.Mock(), {}, {})

    def end_guest(self):
        frame = (True, {"type": "closed", "code": "low_ram"}, b"")
        with mock.patch.object(guest_link, "threading"), mock.patch.object(guest_link, "_make_hello"):
            link = guest_link.Link(mock.Mock(), mock.Mock(), lambda closed: self.guests._note_close("attic", closed))
        self.guests._links["attic"] = self.job_run.link = link
        with mock.patch.object(guest_link.channel, "receive_frame", return_value=frame):
            link._read()

    def test_a_refusal_suspends_all_direct_jobs(self):
        refusal = ClusterError("attic has 200 MB of free RAM", "unavailable", {"reason": "low_ram"})
        self.guests._runs[1] = self.job_run
        with (
            mock.patch.object(guests.endpoint_state, "cluster"),
            mock.patch.object(guests.guest_routes, "open_stream", side_effect=refusal),
            mock.patch.object(guests.guest_requests, "make_prompt", return_value={}),
        ):
            self.guests._begin(self.job_run)
        self.assertEqual(self.posted[-2:], [self.REFUSED, events.JobEnded(1, guest_link.LOW_RAM)])

    def test_the_end_of_a_working_guest_counts_only_against_its_job(self):
        self.guests._runs[1] = self.job_run
        self.end_guest()
        self.assertEqual(self.posted, [events.JobEnded(1, guest_link.LOW_RAM), events.GuestClosed("attic")])

    def test_the_end_of_an_idle_guest_suspends_all_direct_jobs(self):
        self.end_guest()
        self.assertEqual(self.posted, [self.REFUSED, events.GuestClosed("attic")])


class Copies(unittest.TestCase):
    def test_a_guest_with_other_code_ends_the_wait_for_its_files(self):
        own = {"comfyui": "a", "distorch": "protocol 1", "classes": {}, "follows_rule": True, "allows_all_nodes": False}
        own.update(device="cuda", version="0.33.0")
        link = mock.Mock(failure=None, sources={**own, "distorch": "the digest of an older pack"})
        run = mock.Mock(**{"action.job.gpu": "attic", "is_cancelled.wait.return_value": True})
        with (
            mock.patch.object(guests.endpoint_state, "cluster"),
            mock.patch.object(guests.sources, "describe", return_value=own),
            mock.patch.object(guests.guest_routes, "provide_files", return_value=mock.Mock(is_ready=False)),
            self.assertRaises(guests._Ended) as raised,
        ):
            guests.Guests(mock.Mock(), mock.Mock(), mock.Mock())._provide_files(run, link, {}, ["a.safetensors"])
        self.assertIn("too old", raised.exception.failure.text)
