"""The rule that selects the quick tier of tests: ``pytest -m quick``."""

REAL_TIME_MODULES = (
    "tests/blocking/",
    "tests/cli/test_call.py",
    "tests/cli/test_command_line.py",
    "tests/cli/test_doctor.py",
    "tests/cli/test_run.py",
    "tests/cli/test_serve.py",
    "tests/cli/test_status.py",
    "tests/cluster/",
    "tests/distribution/connections/test_addresses.py",
    "tests/distribution/connections/test_tls.py",
    "tests/epmd/test_embedded.py",
    "tests/epmd/test_recovery.py",
    "tests/epmd/test_registering.py",
    "tests/execution/test_conformance.py",
    "tests/execution/test_process_pool.py",
    "tests/execution/test_threads.py",
    "tests/global/test_members_beam.py",
    "tests/node/test_drain_name.py",
    "tests/node/test_foreign_nodes.py",
    "tests/node/test_forks.py",
    "tests/node/test_watchdog.py",
    "tests/project/test_docs.py",
    "tests/project/test_elixir.py",
    "tests/project/test_examples.py",
    "tests/project/test_tutorial.py",
    "tests/remote/test_clients.py",
    "tests/remote/test_simulation.py",
    "tests/strategies/test_conformance.py",
    "tests/strategies/test_dns_options.py",
    "tests/strategies/test_dns_system.py",
    "tests/strategies/test_gossip.py",
    "tests/strategies/test_kubernetes_plugins.py",
    "tests/strategies/test_postgres.py",
    "tests/strategies/test_postgres_faults.py",
    "tests/strategies/test_real_servers.py",
    "tests/streams/test_lifecycle.py",
)
"""Modules and folders whose tests mostly start programs or wait in real time.

Add a module here when its tests take more than about three seconds together.
"""

_EXCLUDED_MARKERS = ("slow", "needs_hosts")


def is_quick(item):
    """Return whether a collected test belongs to the quick tier."""
    if any(item.get_closest_marker(name) for name in _EXCLUDED_MARKERS):
        return False

    if "erlang" in item.fixturenames:
        return False

    if "autojump_clock" in item.fixturenames:
        return True

    return not item.nodeid.startswith(REAL_TIME_MODULES)
