"""The variance of each generic class that users see. Each line with "error" must be reported.

Type checkers infer it from all members of a class, so a change to a private one can change it.
"""

from barnacle_trio import AsyncValue, Job, RemoteFunction, Topic, TopicMessages
from barnacle_trio._calls.jobs.bulk import JobResults
from barnacle_trio._execution.process_executor import InProcess


def remote_function(narrow: RemoteFunction[[], int], wide: RemoteFunction[[], object]) -> None:
    _widened: RemoteFunction[[], object] = narrow
    _narrowed: RemoteFunction[[], int] = wide  # error


def async_value(narrow: AsyncValue[int], wide: AsyncValue[object]) -> None:
    _widened: AsyncValue[object] = narrow  # error
    _narrowed: AsyncValue[int] = wide  # error


def job(narrow: Job[int], wide: Job[object]) -> None:
    _widened: Job[object] = narrow  # error
    _narrowed: Job[int] = wide  # error


def job_results(narrow: JobResults[int], wide: JobResults[object]) -> None:
    _widened: JobResults[object] = narrow  # error
    _narrowed: JobResults[int] = wide  # error


def topic(narrow: Topic[int], wide: Topic[object]) -> None:
    _widened: Topic[object] = narrow  # error
    _narrowed: Topic[int] = wide  # error


def topic_messages(narrow: TopicMessages[int], wide: TopicMessages[object]) -> None:
    _widened: TopicMessages[object] = narrow  # error
    _narrowed: TopicMessages[int] = wide  # error


def in_process(narrow: InProcess[[], int], wide: InProcess[[], object]) -> None:
    _widened: InProcess[[], object] = narrow  # error
    _narrowed: InProcess[[], int] = wide  # error
