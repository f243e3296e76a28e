"""Says what the calls of a function with ``shards`` wait for, if that is not only a slot."""

from collections.abc import Mapping

from .report import Activity

MORE_SLOTS = "add workers, or raise max_concurrent"


def describe_key_waits(activity: Mapping[str, Activity], *, has_versions: bool) -> str | None:
    """Return the causes, or None if the function has no keys, or only slots are known to lack.

    ``has_versions`` says whether calls may be waiting because the signatures of the workers differ.
    """
    waits = {node: row.key_waits for node, row in sorted(activity.items()) if row.key_waits}
    full = [node for node in waits if waits[node].lacks_slots]
    # On a worker that lacks slots, keys are busy because their calls wait for those.
    with_cause = (node for node in waits if waits[node].cause and node not in full)
    by_age = sorted(with_cause, key=lambda node: waits[node].age)
    texts = {node: f"on {node}, calls wait for {waits[node].cause}" for node in by_age[:1]}

    causes = [text for node, text in texts.items() if not waits[node].age]
    if owner := min(filter(None, (wait.lacking_owner for wait in waits.values())), default=None):
        causes.append(f"calls wait for the keys of {owner}, which does not serve the function")

    if causes and full:
        causes.append(f"on {full[0]}, calls wait for slots: {MORE_SLOTS}")
    if causes or full or not waits:
        return "; ".join(causes) or None
    if has_versions:
        return "calls wait for their keys to move to a worker whose version can run them"
    return next(iter(texts.values()), None)  # The wait has ended, but its timeouts still count.


def may_lack_slots(activity: Mapping[str, Activity]) -> bool:
    """Return False if the function has keys, and none of its calls waits for a slot."""
    waits = [row.key_waits for row in activity.values()]
    return not waits or any(wait is None or wait.lacks_slots for wait in waits)
