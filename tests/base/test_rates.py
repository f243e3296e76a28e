"""`TokenBucket` and `BoundedDict`."""

from barnacle_trio._base.containers import BoundedDict
from barnacle_trio._base.rates import TokenBucket


def test_assignment_refreshes_an_entry():
    recent = BoundedDict(2)
    for key in "abac":
        recent[key] = key
    assert [*recent] == ["a", "c"]


def test_token_debt_is_capped():
    bucket = TokenBucket(2, 1.0, now=0.0)
    for _ in range(10):
        bucket.force_take(0.0)
    assert not bucket.has_token(2.5)
    assert bucket.has_token(3.0)
