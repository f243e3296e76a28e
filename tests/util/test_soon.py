"""`Soon`, which calls functions without a pass of Trio's loop."""

from barnacle_trio._util.soon import current_soon


async def test_functions_are_called_at_the_end_of_a_read():
    soon = current_soon()
    calls = []
    with soon:
        assert soon.try_call(lambda: calls.append("first"))
        # A chain of functions must not keep other tasks from running.
        assert soon.try_call(lambda: calls.append(soon.try_call(calls.clear)))
        assert calls == []
    assert calls == ["first", False]
