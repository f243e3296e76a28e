"""Forks while another thread makes the program's first blocking call, and prints what children do.

The argument is the step of that call at which the thread is held: see `STEPS`. If the fork waits
for the step, the thread continues after `HOLD_SECONDS`.
"""

import os
import signal
import sys
import threading
import time
import warnings
from contextlib import suppress

import trio

from barnacle_trio import Atom, blocking, epmd, register_conversion, remote, to_term
from barnacle_trio.blocking._loop import LoopThread
from barnacle_trio.etf import _terms

HOLD_SECONDS = 0.3
CHILD_TIMEOUT = 20  # seconds

is_held = threading.Event()


def hold():
    if threading.current_thread() is not threading.main_thread() and not is_held.is_set():
        is_held.set()
        time.sleep(HOLD_SECONDS)


def held_annotation():
    hold()
    return int


@remote
def double(number: int) -> int: ...


@remote
def annotated(number: "held_annotation()") -> int: ...


class HeldHash(type):
    def __hash__(cls):
        if sys._getframe(1).f_code.co_name == "register":  # It holds the lock of the conversions.
            hold()
        return id(cls)


class Custom(metaclass=HeldHash):
    pass


def call(function=double):
    with suppress(TimeoutError):
        client.run(function.options(timeout=0.05), 1)


def hold_import_of(name):
    def on_event(event, arguments):
        if event == "exec" and name in arguments[0].co_filename:
            hold()

    sys.addaudithook(on_event)


def in_annotation():
    return lambda: call(annotated), lambda: call(annotated)


def in_conversions():
    def register():
        register_conversion(Custom, sent_as=int, dump=id, load=lambda _number: Custom())

    return register, call


def in_atoms():
    def create_atom():
        with _terms._atoms_lock:
            hold()

    return create_atom, lambda: Atom("new in the child")


def in_own_import():
    hold_import_of("barnacle_trio/_conversion")
    return lambda: (to_term(1), is_held.set()), call


def in_tracing_import():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    trace.set_tracer_provider(TracerProvider())
    hold_import_of("opentelemetry/propagate")
    return lambda: (call(), is_held.set()), call


def in_loop_start():
    run = trio.run

    def late_run(*args, **options):
        hold()
        run(*args, **options)

    def record_pause(loop, until):
        has_token.append(loop._token is not None)
        pause(loop, until)

    def check_loop_was_paused():
        assert has_token == [True]

    has_token = []
    pause = LoopThread.pause
    LoopThread.pause = record_pause
    trio.run = late_run
    return call, check_loop_was_paused


# Each returns the functions that the thread and the child call.
STEPS = [in_annotation, in_conversions, in_atoms, in_own_import, in_tracing_import, in_loop_start]

if __name__ == "__main__":
    warnings.simplefilter("ignore", DeprecationWarning)  # about a fork beside threads
    client = blocking.Client(epmd([]), cookie="my_cookie")
    in_thread, in_child = globals()[sys.argv[1]]()
    thread = threading.Thread(target=in_thread)
    thread.start()
    is_held.wait()

    child = os.fork()
    if not child:
        signal.alarm(CHILD_TIMEOUT)
        in_child()
        os._exit(0)
    thread.join()
    print("child:", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
