"""`Soon`, which calls functions without a pass of Trio's loop."""

from barnacle_trio._base.soon import current_soon


async def test_functions_are_called_at_the_end_of_a_read():
    soon = current_soon()
    calls = []
    with soon:
        assert soon.try_call(lambda: calls.append("first"))
        assert calls == []
    assert calls == ["first"]


async def test_chain_of_functions_ends_after_two_rounds():
    """Otherwise, it could keep other tasks from running."""
    soon = current_soon()
    accepted = []

    def call_again():
        accepted.append(soon.try_call(call_again))

    with soon:
        soon.try_call(call_again)
    assert accepted == [True, False]
