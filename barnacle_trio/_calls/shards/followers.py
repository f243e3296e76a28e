"""Chooses the calls that follow another one to the owner of their key; see `convoys.py`."""

import secrets
from collections.abc import Iterable
from itertools import count, islice
from typing import Protocol

from barnacle_trio._base.names import NodeName
from barnacle_trio._calls.jobs.pending import PendingJob, WorkerLink
from barnacle_trio._calls.jobs.protocol import ENTRY_BYTES, SHARED_MESSAGE_BYTES
from .protocol import MAX_FOLLOWERS

PLACE_BYTES = 24  # What its place adds to a job in a message.
MAX_LEADERS = 25  # In one message. So many places fit into the spare bytes of its envelope.
# A call follows at most so often. Otherwise, each call of a line whose convoys keep breaking up,
# as they do at a worker that forwards them, would take the rest of the line there and back.
MAX_TIMES_FOLLOWED = 2

# The start is random, because an owner may still know the convoys of this node's previous process.
_convoy_numbers = count(secrets.randbits(47))


class Sender(Protocol):
    """The dispatcher of a call that waits in a line."""

    def on_first(self, job: PendingJob) -> None:
        """Called when all earlier calls have ended."""

    def worker_on(self, node: NodeName) -> WorkerLink | None:
        """Return the function's worker on a node, if it takes jobs."""

    def begin_following(self, job: PendingJob, worker: WorkerLink, now: float) -> None:
        """Record that a job is about to be sent as a follower."""

    def send_followers(self, worker: WorkerLink, jobs: list[PendingJob]) -> None: ...


type Behind = Iterable[tuple[PendingJob, Sender]]
type Followers = dict[tuple[Sender, WorkerLink], list[PendingJob]]


def form_convoys(leaders: Iterable[tuple[PendingJob, Behind]], node: NodeName) -> Followers:
    """Give places to jobs that are being sent to a node, and to the calls that can follow them."""
    followers: Followers = {}
    for leader, behind in islice(leaders, MAX_LEADERS):
        # Even without followers, a place asks the worker how many it would take.
        convoy = next(_convoy_numbers)
        leader.place = (convoy, 0)

        used_share, used_bytes = 0.0, 0
        for position, (job, sender) in enumerate(islice(behind, MAX_FOLLOWERS), 1):
            worker = sender.worker_on(node)
            used_bytes += len(job.payload) + ENTRY_BYTES + PLACE_BYTES
            is_full = used_share >= 1 or used_bytes > SHARED_MESSAGE_BYTES
            if is_full or worker is None or not _may_follow(job, worker):
                break

            used_share += 1 / worker.max_followers
            job.place = (convoy, position)
            job.times_followed += 1
            sender.begin_following(job, worker, leader.sent_at)
            followers.setdefault((sender, worker), []).append(job)
    return followers


def _may_follow(job: PendingJob, worker: WorkerLink) -> bool:
    if not job.may_join_convoy or job.times_followed >= MAX_TIMES_FOLLOWED:
        return False
    # One that is still at a worker, from a convoy that has broken up, must not be overtaken.
    return job.worker is None and worker.max_followers > 0 and worker.can_run(job.shape)
