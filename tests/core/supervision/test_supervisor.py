"""`supervise`, which restarts tasks independently of each other."""

import errno
import logging
import re
import signal
import socket
from contextlib import suppress
from functools import partial

import pytest
import trio

from barnacle_trio import (
    BarnacleCrashed,
    ChildSpec,
    ConfigurationError,
    FixedPort,
    NodeUp,
    RestartPolicy,
    ShutDown,
    barnacle_child,
    open_node,
    serve_barnacle,
    supervise,
)
from barnacle_trio.testing import EventRecorder, FakeTransport, ScriptedStrategy
from tests.support.barnacles import A
from tests.support.pages import PAGES

NO_RESTARTS = RestartPolicy(max_restarts=0)
THREE_RESTARTS = RestartPolicy(max_restarts=3, within=5)


class Child:
    """A task that ends after `lifetime` seconds. After ending `crashes` times, it keeps running."""

    def __init__(self, *, lifetime=1.0, error=None, crashes=float("inf")):
        self.lifetime = lifetime
        self.error = error
        self.crashes = crashes
        self.starts = []
        self.running = 0

    async def __call__(self, *, task_status):
        self.starts.append(trio.current_time())
        task_status.started(len(self.starts))
        self.running += 1
        try:
            if len(self.starts) > self.crashes:
                await trio.sleep_forever()
            await trio.sleep(self.lifetime)
            if self.error is not None:
                raise self.error.with_traceback(None)  # It would grow with each run.
        finally:
            self.running -= 1


async def supervise_for(seconds, *children, **options):
    """Supervise the children for some seconds, and return whether they were still running."""
    specs = [ChildSpec(f"child{n}", child) for n, child in enumerate(children)]
    with trio.move_on_after(seconds) as scope:
        await supervise(*specs, **options)
    return scope.cancelled_caught


async def test_too_many_crashes_escalate(autojump_clock):
    bug = ValueError("bug")
    bad = Child(error=bug)
    good = Child(lifetime=1000)

    with pytest.raises(
        BarnacleCrashed, match="child0 ended more than 3 times within 5 s"
    ) as caught:
        await supervise_for(100, bad, good, restart_policy=THREE_RESTARTS)
    assert caught.value.__cause__ is bug
    assert bad.starts == pytest.approx([0.0, 1.1, 2.3, 3.7])
    assert good.starts == [0.0], "only the crashed child is restarted"
    assert good.running == 0, "the others are cancelled"


async def test_children_share_the_restart_limit(autojump_clock):
    children = [Child(lifetime=4, error=ValueError()) for _ in range(4)]
    with pytest.raises(BarnacleCrashed):
        await supervise_for(100, *children, restart_policy=THREE_RESTARTS)
    assert trio.current_time() == 4.0


async def test_crashes_below_the_limit_cause_no_warning(autojump_clock, caplog):
    child = Child(lifetime=4, error=ValueError())
    assert await supervise_for(100, child, restart_policy=THREE_RESTARTS)
    assert {record.levelname for record in caplog.records} == {"ERROR"}


async def test_temporary_children_do_not_count_against_the_limit(autojump_clock, caplog):
    temporary = ChildSpec("temporary", Child(error=ValueError()), "temporary")
    permanent = ChildSpec("permanent", Child(lifetime=2, error=ValueError(), crashes=1))
    with trio.move_on_after(10):
        await supervise(temporary, permanent, restart_policy=RestartPolicy(max_restarts=1))
    assert caplog.messages == [
        "[temporary] crashed; not restarting it",
        "[permanent] crashed; restarting in 0.1 s",
    ]


@pytest.mark.parametrize(
    ("names", "listed"),
    [("abcd", "d, c, b, a"), ("abcdefg", "g, f, e, d, c and 2 more"), (range(3), "2, 1, 0")],
)
async def test_error_names_the_children_that_ended(autojump_clock, names, listed):
    specs = [ChildSpec("long ago", Child(crashes=1))]
    specs += [ChildSpec(name, Child(lifetime=20 + n / 10)) for n, name in enumerate(names)]
    limit = len(names) - 1
    with pytest.raises(BarnacleCrashed, match=f"^{listed} together ended more than {limit} times"):
        await supervise(*specs, restart_policy=RestartPolicy(max_restarts=limit, within=5))


@pytest.mark.parametrize(
    ("restart", "error", "starts"),
    [
        ("permanent", None, 6),
        ("permanent", ValueError(), 6),
        ("transient", None, 1),
        ("transient", ValueError(), 6),
        ("temporary", None, 1),
        ("temporary", ValueError(), 1),
    ],
)
async def test_restart_types(restart, error, starts, autojump_clock):
    child = Child(lifetime=100, error=error, crashes=5)
    with trio.move_on_after(10_000) as scope:
        await supervise(ChildSpec("child", child, restart=restart))
    assert len(child.starts) == starts
    assert scope.cancelled_caught == (starts > 1), "it returns when every child has ended"


async def test_default_backs_off_without_a_limit(autojump_clock):
    bad = Child(lifetime=0, error=ValueError())
    assert await supervise_for(100, bad)
    assert bad.starts[:4] == pytest.approx([0.0, 0.1, 0.3, 0.7])
    assert len(bad.starts) in range(20, 30)


async def test_generous_limit_outlasts_a_short_outage(autojump_clock):
    child = Child(lifetime=0, error=ValueError(), crashes=3)
    policy = RestartPolicy(max_restarts=100, within=60)
    assert await supervise_for(100, child, restart_policy=policy)
    assert child.starts == pytest.approx([0.0, 0.1, 0.3, 0.7])


async def test_delays_do_not_put_the_limit_out_of_reach(autojump_clock):
    child = Child(lifetime=0, error=ValueError())
    with pytest.raises(BarnacleCrashed):
        await supervise_for(3600, child, restart_policy=RestartPolicy(max_restarts=100, within=5))
    assert len(child.starts) == 101


async def test_delays_of_a_child_do_not_keep_the_crashes_of_a_sibling(autojump_clock):
    early = Child(lifetime=0, error=ValueError(), crashes=1)
    looping = Child(lifetime=0, error=ValueError(), crashes=10)
    policy = RestartPolicy(max_restarts=10, within=5)
    assert await supervise_for(100, early, looping, restart_policy=policy)


async def test_healthy_run_resets_backoff(autojump_clock):
    child = Child(lifetime=10, error=ValueError())
    assert await supervise_for(35, child)
    assert child.starts == pytest.approx([0.0, 10.1, 20.2, 30.3])


async def test_on_start_error_is_a_crash(autojump_clock):
    def bug(_value):
        raise KeyError("bug")

    child = Child(lifetime=1000)
    with pytest.raises(BarnacleCrashed) as caught:
        await supervise(ChildSpec("child", child, on_start=bug), restart_policy=THREE_RESTARTS)
    assert isinstance(caught.value.__cause__, KeyError)
    assert len(child.starts) == 4
    assert child.running == 0


async def test_on_start_error_restarts_a_running_barnacle(autojump_clock):
    def bug(_barnacle):
        raise KeyError("bug")

    child = barnacle_child(ScriptedStrategy(), FakeTransport(), on_start=bug)
    with pytest.raises(BarnacleCrashed) as caught, trio.fail_after(10):
        await supervise(child, restart_policy=THREE_RESTARTS)
    assert isinstance(caught.value.__cause__, KeyError)


async def test_children_start_in_order(autojump_clock, nursery):
    order = []

    async def slow(name, *, task_status):
        await trio.sleep(3)
        order.append(name)
        task_status.started()
        await trio.sleep_forever()

    children = [ChildSpec(name, partial(slow, name)) for name in ("one", "two")]
    await nursery.start(partial(supervise, *children))
    assert order == ["one", "two"]
    assert trio.current_time() == 6.0


async def test_first_start_error_is_raised(autojump_clock, nursery):
    async def taken(*, task_status):  # noqa: ASYNC128
        await trio.sleep(1)
        raise OSError("the port is taken")

    other = Child(lifetime=1000)
    with pytest.raises(OSError, match="taken"):
        await nursery.start(partial(supervise, ChildSpec("o", other), ChildSpec("t", taken)))
    assert other.running == 0


async def test_child_that_cannot_start_is_named_in_the_log(autojump_clock, caplog):
    error = OSError("cannot read password=secret")

    async def database(*, task_status):  # noqa: ASYNC128
        await trio.lowlevel.checkpoint()
        raise error

    storage = ChildSpec("storage", partial(supervise, ChildSpec("database", database)))
    with pytest.raises(OSError, match=r"secret$") as caught:
        await supervise(ChildSpec("web", Child(lifetime=1000)), storage)

    assert caught.value is error
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [
        ("WARNING", "[database] could not start: OSError"),
        ("WARNING", "[storage] could not start: OSError"),
    ]
    assert "secret" not in caplog.text


async def test_failed_start_of_a_restarted_supervisor_is_one_error(autojump_clock, caplog):
    starts = []

    async def database(*, task_status):
        starts.append(trio.current_time())
        if len(starts) == 2:
            raise ConnectionRefusedError
        task_status.started()
        await trio.sleep(1 if len(starts) == 1 else 1000)
        raise OSError("the connection is lost")

    storage = partial(supervise, ChildSpec("database", database), restart_policy=NO_RESTARTS)
    assert await supervise_for(60, storage)

    errors = [record.exc_info[0] for record in caplog.records if record.levelname == "ERROR"]
    assert errors.count(ConnectionRefusedError) == 1


async def test_exception_group_is_the_cause(autojump_clock):
    group = ExceptionGroup("two", [KeyError(), ValueError()])
    with pytest.raises(BarnacleCrashed) as caught:
        await supervise_for(10, Child(error=group), restart_policy=NO_RESTARTS)
    cause = caught.value.__cause__
    assert isinstance(cause, ExceptionGroup)
    assert (cause.message, cause.exceptions) == (group.message, group.exceptions)


async def test_restarts_are_logged(autojump_clock, caplog):
    caplog.set_level(logging.ERROR)
    await supervise_for(10, Child(error=ValueError("bug"), crashes=1))
    await supervise_for(10, Child(crashes=1))
    crashed, ended = caplog.messages
    assert crashed == "[child0] crashed; restarting in 0.1 s"
    assert ended.startswith("[child0] ended; restarting in 0.1 s. ")
    assert [bool(record.exc_info) for record in caplog.records] == [True, False]


async def never_ready(*, task_status):  # noqa: ASYNC128
    await trio.sleep(6)
    raise OSError


def nested_with_limit():
    child = ChildSpec("inner", Child(error=OSError()))
    return partial(supervise, child, restart_policy=THREE_RESTARTS)


def nested_that_cannot_start_again():
    runs = iter([Child(error=OSError())])
    child = ChildSpec("inner", lambda task_status: next(runs, never_ready)(task_status=task_status))
    return partial(supervise, child, restart_policy=NO_RESTARTS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "create_child",
    [
        partial(Child, lifetime=0, error=OSError()),
        partial(Child, lifetime=6, error=OSError()),  # Each run resets the delay.
        partial(Child, lifetime=0),
        nested_with_limit,
        nested_that_cannot_start_again,
    ],
)
async def test_log_of_a_crash_loop_is_bounded(create_child, autojump_clock, caplog):
    child = create_child()
    assert await supervise_for(3600, child)
    assert len(caplog.records) < 50
    assert "more like it were not logged" in caplog.messages[-1]


async def test_log_of_many_children_that_fail_alike_is_bounded(autojump_clock, caplog):
    children = [Child(error=OSError()) for _ in range(50)]
    assert await supervise_for(10, *children, Child(lifetime=8, error=KeyError()))

    *alike, different = caplog.records
    assert len(alike) <= 25
    assert "Many tasks fail like this" in caplog.text
    assert different.exc_info[0] is KeyError


async def test_crash_loop_does_not_hide_a_sibling_that_fails_alike(autojump_clock, caplog):
    await supervise_for(101, Child(error=OSError()), Child(lifetime=100, error=OSError()))
    assert caplog.messages[-1].startswith("[child1] crashed")


async def test_new_error_in_a_crash_loop_is_logged(autojump_clock, caplog, nursery):
    child = Child(error=OSError())
    await nursery.start(supervise, ChildSpec("child", child))
    await trio.sleep(100)
    child.error = KeyError()
    await trio.sleep(10)
    assert caplog.records[-1].exc_info[0] is KeyError


@pytest.mark.parametrize(
    "error",
    [ModuleNotFoundError(), ConfigurationError(), ExceptionGroup("tasks", [ImportError()])],
    ids=repr,
)
async def test_broken_release_exits(error, autojump_clock, caplog):
    child = Child(lifetime=0, error=error)
    with pytest.raises(type(error)):
        await supervise_for(100, child)
    assert len(child.starts) == 4
    assert caplog.messages[-1] == "[child0] crashed; not restarting it"


async def test_broken_release_exits_after_a_slow_import(autojump_clock):
    durations = iter([20])

    async def child(*, task_status):
        task_status.started()
        await trio.sleep(next(durations, 0))
        raise ImportError

    with pytest.raises(ImportError):
        await supervise_for(100, child)


@pytest.mark.parametrize("policy", [RestartPolicy(), THREE_RESTARTS])
async def test_broken_release_exits_under_a_nested_supervisor(policy, autojump_clock):
    child = ChildSpec("inner", Child(lifetime=0, error=ImportError()))
    with pytest.raises((ImportError, BarnacleCrashed)):
        await supervise_for(100, partial(supervise, child, restart_policy=policy))


async def test_child_that_has_worked_outlasts_configuration_errors(autojump_clock):
    durations = iter([60])

    async def child(*, task_status):
        task_status.started()
        await trio.sleep(next(durations, 0))
        raise ConfigurationError("the port is taken")

    assert await supervise_for(600, child)


async def test_port_in_use_is_not_a_broken_release(autojump_clock):
    async def child(*, task_status):
        task_status.started()
        async with open_node("app@127.0.0.1", cookie="cookie", epmd=FixedPort(port)):
            pass

    with socket.create_server(("127.0.0.1", 0)) as occupant:
        port = occupant.getsockname()[1]
        assert await supervise_for(10, child)


async def test_missing_file_is_a_broken_release(autojump_clock):
    error = ConfigurationError("cannot read the certificate")
    error.__cause__ = FileNotFoundError(errno.ENOENT, "No such file")
    with pytest.raises(ConfigurationError):
        await supervise_for(100, Child(lifetime=0, error=error))


async def test_occasional_configuration_errors_are_not_a_broken_release(autojump_clock):
    assert await supervise_for(600, Child(lifetime=10, error=ConfigurationError()))


def test_invalid_arguments():
    with pytest.raises(ConfigurationError):
        trio.run(supervise)
    with pytest.raises(ConfigurationError, match="restart must be"):
        ChildSpec("child", Child(), restart="always")
    with pytest.raises(ConfigurationError, match="async function"):
        ChildSpec("child", 7)
    with pytest.raises(ConfigurationError, match="must be ChildSpec objects, got <"):
        trio.run(supervise, Child())


@pytest.mark.parametrize("child", [ScriptedStrategy(), trio.sleep_forever])
async def test_strategy_or_function_as_a_child_gets_advice(child):
    advice = r"barnacle_child\(strategy, node\) for a strategy, or ChildSpec\(name, function\)"
    with pytest.raises(ConfigurationError, match=advice):
        await supervise(child)


async def test_barnacle_as_a_child(autojump_clock, nursery):
    barnacles = []
    recorder = EventRecorder()
    strategy = ScriptedStrategy(ValueError("bug"), [A])
    child = barnacle_child(
        strategy,
        FakeTransport(reachable=[A]),
        name="mine",
        on_start=barnacles.append,
        listener=iter([recorder.send]),  # An iterator must also work after a restart.
        restart_policy=NO_RESTARTS,
    )
    assert child.name == "mine"
    await nursery.start(supervise, child)
    with trio.fail_after(10):
        await recorder.wait_for(ShutDown)  # from the barnacle that crashed
        await recorder.wait_for(NodeUp)  # from its replacement
    assert len(barnacles) == 2
    assert (barnacles[1].name, barnacles[1].nodes.value) == ("mine", {A})
    await barnacles[1].shutdown()


async def test_barnacle_child_also_runs_without_a_supervisor(autojump_clock, nursery):
    child = barnacle_child(ScriptedStrategy([A]), FakeTransport(reachable=[A]))
    barnacle = await nursery.start(child.run)
    assert await barnacle.wait_for_nodes(1) == {A}


async def fail_in_cleanup(*, task_status):
    task_status.started()
    try:
        await trio.sleep_forever()
    finally:
        raise OSError("could not flush")


async def fail_in_nested_cleanup(*, task_status):
    async with trio.open_nursery() as nursery:
        await nursery.start(fail_in_cleanup)
        task_status.started()
        await trio.sleep_forever()


@pytest.mark.parametrize("restart", ["permanent", "transient", "temporary"])
@pytest.mark.parametrize("run", [fail_in_cleanup, fail_in_nested_cleanup])
async def test_cleanup_errors_are_raised(run, restart, autojump_clock, caplog):
    children = [ChildSpec(name, run, restart=restart) for name in ("one", "two")]
    with pytest.RaisesGroup(OSError, OSError, flatten_subgroups=True), trio.move_on_after(1):
        await supervise(*children)
    assert caplog.messages == [], "nothing claims a restart"


async def test_cleanup_error_does_not_hide_giving_up(autojump_clock, caplog):
    children = ChildSpec("flush", fail_in_cleanup), ChildSpec("bad", Child(error=ValueError()))
    with pytest.raises(BarnacleCrashed, match="bad ended"):
        await supervise(*children, restart_policy=NO_RESTARTS)
    assert "could not flush" in caplog.text
    assert "restarting in" not in caplog.text


async def test_errors_of_on_start_and_cleanup_are_both_kept(autojump_clock):
    def bug(_value):
        raise KeyError("bug")

    child = ChildSpec("child", fail_in_cleanup, on_start=bug)
    with pytest.raises(BarnacleCrashed) as caught:
        await supervise(child, restart_policy=NO_RESTARTS)
    assert pytest.RaisesGroup(KeyError, OSError).matches(caught.value.__cause__)


async def test_cleanup_error_of_on_start_is_raised_after_its_child_has_ended(autojump_clock):
    async def flush_at_exit(_value):
        await fail_in_cleanup(task_status=trio.TASK_STATUS_IGNORED)

    with pytest.RaisesGroup(OSError, flatten_subgroups=True), trio.move_on_after(5):
        await supervise(ChildSpec("child", Child(lifetime=1), "transient", flush_at_exit))


async def test_child_that_swallows_its_cancellation_is_not_restarted(autojump_clock, caplog):
    async def careless(*, task_status):
        task_status.started()
        with suppress(trio.Cancelled):
            await trio.sleep_forever()

    assert await supervise_for(10, careless)
    assert caplog.messages == []


async def test_async_on_start(autojump_clock, nursery):
    send, receive = trio.open_memory_channel(0)
    child = ChildSpec("child", Child(error=ValueError(), crashes=1), on_start=send.send)
    with trio.fail_after(10):
        await nursery.start(supervise, child)  # This does not wait for the receiver.
        assert [await receive.receive(), await receive.receive()] == [1, 2]


async def test_async_on_start_error_is_a_crash(autojump_clock):
    async def bug(_value):
        await trio.lowlevel.checkpoint()
        raise KeyError("bug")

    child = ChildSpec("child", Child(lifetime=1000), on_start=bug)
    with pytest.raises(BarnacleCrashed) as caught, trio.fail_after(10):
        await supervise(child, restart_policy=THREE_RESTARTS)
    assert isinstance(caught.value.__cause__, KeyError)


@pytest.mark.parametrize(("restart", "error"), [("permanent", None), ("transient", ValueError())])
async def test_on_start_does_not_delay_restart(restart, error, autojump_clock):
    async def watch(_value):
        await trio.sleep_forever()

    child = Child(lifetime=10, error=error)
    with trio.move_on_after(35):
        await supervise(ChildSpec("child", child, restart, watch))
    assert child.starts == pytest.approx([0, 10.1, 20.2, 30.3])


async def test_on_start_outlives_finished_child(autojump_clock, caplog):
    async def fail_late(_value):
        await trio.sleep(5)
        raise KeyError("late")

    child = Child()
    await supervise(ChildSpec("child", child, "transient", fail_late))
    assert (child.starts, trio.current_time()) == ([0], 5)
    assert caplog.messages == ["[child] on_start failed after the child had ended"]


@pytest.mark.parametrize(("restart", "restarts"), [("transient", 0), ("permanent", 1)])
async def test_on_start_does_not_undo_shutdown(restart, restarts, autojump_clock, nursery):
    barnacles = []

    async def wait_in_vain(barnacle):
        barnacles.append(barnacle)
        await barnacle.wait_for_nodes(1)

    run = partial(serve_barnacle, ScriptedStrategy([A]), FakeTransport())
    await nursery.start(supervise, ChildSpec("barnacle", run, restart, wait_in_vain))
    await trio.sleep(1)
    await barnacles[0].shutdown()
    await trio.sleep(10)
    assert len(barnacles) == 1 + restarts


async def test_listener_stays_open_until_the_last_run(autojump_clock):
    send, receive = trio.open_memory_channel(100)
    events = []

    async def read_events(barnacle):
        send.close()
        async for event in receive:
            events.append(type(event))
            if isinstance(event, NodeUp):
                await barnacle.shutdown()

    strategy = ScriptedStrategy(KeyError("bug"), [A])
    options = {"listener": send, "restart_policy": NO_RESTARTS, "on_start": read_events}
    with trio.fail_after(10):
        await supervise(barnacle_child(strategy, FakeTransport(reachable=[A]), **options))
    assert (events.count(ShutDown), events.count(NodeUp)) == (2, 1)


def inner_supervisor(**options):
    """Return the guide's nested supervisor with a barnacle. It gives up once, within 5 s."""
    children = [
        barnacle_child(ScriptedStrategy([A]), FakeTransport(reachable=[A]), **options),
        ChildSpec("work", Child(error=OSError("the database is down"), crashes=4)),
    ]
    [code] = re.findall(r'`(ChildSpec\("inner".*?)`', PAGES["docs/guides/running.md"])
    names = {"children": children, "supervise": partial(supervise, restart_policy=THREE_RESTARTS)}
    return eval(code, globals(), names)  # noqa: S307 - our own manual


async def test_nested_supervisor_restarts_and_its_listener_ends(autojump_clock, nursery):
    listener, events = trio.open_memory_channel(100)
    barnacles = []
    await nursery.start(supervise, inner_supervisor(listener=listener, on_start=barnacles.append))
    await trio.sleep(10)

    _, restarted = barnacles
    await restarted.shutdown()
    listener.close()

    with trio.fail_after(10):
        kinds = [type(event) async for event in events if isinstance(event, NodeUp | ShutDown)]
    assert kinds == [NodeUp, ShutDown, NodeUp, ShutDown]


async def test_nested_supervisor_with_closed_listener_gives_remedy(autojump_clock):
    listener, _events = trio.open_memory_channel(100)
    inner = inner_supervisor(listener=listener, on_start=lambda _: listener.close())
    with trio.fail_after(10), pytest.raises(BarnacleCrashed) as caught:
        await supervise(inner, restart_policy=THREE_RESTARTS)
    assert "keep your end open" in str(caught.value.__cause__)


async def test_child_that_is_never_ready_is_logged(autojump_clock, caplog):
    async def forgetful(*, task_status):  # noqa: ASYNC128
        await trio.sleep_forever()

    assert await supervise_for(100, Child(lifetime=1000), forgetful)
    [message] = caplog.messages
    assert message.startswith("[child1] has not called task_status.started()")
    assert "later children" in message
    assert "until its node has joined" in message


async def test_slow_restart_is_not_said_to_block_others(autojump_clock, caplog):
    crashing = Child(error=ValueError())

    async def hangs_at_restart(*, task_status):
        if crashing.starts:
            await trio.sleep_forever()
        await crashing(task_status=task_status)

    assert await supervise_for(100, hangs_at_restart)
    assert "has not called task_status.started()" in caplog.text
    assert "later children" not in caplog.text


@pytest.mark.parametrize("as_barnacle", [False, True])
def test_ctrl_c_is_not_wrapped(as_barnacle):
    async def press_ctrl_c(*_local, task_status=trio.TASK_STATUS_IGNORED):
        task_status.started()
        await trio.lowlevel.checkpoint()
        signal.raise_signal(signal.SIGINT)
        await trio.sleep_forever()

    child = ChildSpec("child", press_ctrl_c)
    if as_barnacle:
        child = barnacle_child(press_ctrl_c, FakeTransport())
    with pytest.raises(KeyboardInterrupt):
        trio.run(supervise, child)


async def test_exit_is_not_wrapped(autojump_clock, caplog):
    with pytest.raises(SystemExit) as caught:
        await supervise_for(10, fail_in_cleanup, Child(error=SystemExit(3)))
    assert caught.value.code == 3
    assert "could not flush" in caplog.text


@pytest.mark.parametrize("restart_error", [None, trio.ClosedResourceError()])
async def test_advice_for_child_that_returned(restart_error, autojump_clock, caplog):
    async def serve(*, task_status):
        task_status.started()
        await trio.lowlevel.checkpoint()
        if caplog.records and restart_error:
            raise restart_error

    with pytest.raises(BarnacleCrashed, match='restart="transient"'):
        await supervise(ChildSpec("serve", serve), restart_policy=THREE_RESTARTS)
    assert 'restart="transient"' in caplog.messages[0]


async def test_no_advice_to_child_that_only_crashed(autojump_clock, caplog):
    with pytest.raises(BarnacleCrashed) as caught:
        await supervise_for(60, Child(error=KeyError()), restart_policy=THREE_RESTARTS)
    assert "transient" not in f"{caught.value} {caplog.messages}"


async def test_child_without_task_status_gets_advice():
    async def job():
        pytest.fail("it cannot start")

    with pytest.raises(TypeError, match=r"child 'job': .*async def child\(\*, task_status\)"):
        await supervise(ChildSpec("job", job))
    with pytest.raises(TypeError, match=r"missing 1 .*'name'$"):
        await supervise(ChildSpec("job", lambda name, task_status: job()))
