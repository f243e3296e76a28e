"""The clock of the Trio runs that the library starts for programs that do not use Trio."""

import time

import trio


class RealClock(trio.abc.Clock):
    """Unlike Trio's default clock, this keeps running while a test freezes time with freezegun."""

    now = staticmethod(time.perf_counter)  # freezegun replaces only the attributes of modules.

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self.now()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        return deadline - self.now()
