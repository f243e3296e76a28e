"""`barnacle serve` beside programs that configure logging: each error is reported once."""

import re

import pytest

from tests.blocking.programs import require_modules
from tests.support.cli_lab import barnacle, environ, serving

APP = """
import logging, logging.config
from contextlib import asynccontextmanager
from barnacle_trio import remote

{module}

@asynccontextmanager
async def lifespan():
    {lifespan}
    yield

@remote(in_process={in_process})
def fail() -> None:
    {call}
    raise KeyError("out of stock")
"""
MINE = {
    "version": 1,
    "formatters": {"mine": {"format": "mine: %(message)s"}},
    "handlers": {"mine": {"class": "logging.StreamHandler", "formatter": "mine"}},
}
ON_ROOT = MINE | {"root": {"handlers": ["mine"]}}
ON_DJANGO = MINE | {"loggers": {"django": {"handlers": ["mine"]}}}
BASIC_CONFIG = "logging.basicConfig(format='mine: %(message)s')"
OUR_PREFIX = r"\d.* ERROR barnacle_trio\.\w+: "


async def log_of(folder, *flags, env=None, in_process=False, **code):
    """Return the standard error of a worker that has run ``code``, and whose call has failed."""
    places = {"module": "", "lifespan": "", "call": "", **code}
    (folder / "app.py").write_text(APP.format(in_process=in_process, **places))
    if "lifespan" in code:
        flags += ("--lifespan", "app:lifespan")
    async with serving("app", *flags, cwd=folder, env=env or environ()) as worker:
        assert (await barnacle("call", "fail", "--node", worker.name)).code == 1
        return (await worker.end()).err


def assert_one_error(log, prefix):
    [line] = [line for line in log.splitlines() if "a call failed" in line]
    assert re.match(prefix, line)
    assert "raise KeyError" in log


@pytest.mark.parametrize("place", ["module", "lifespan", "call"])
@pytest.mark.parametrize(
    ("config", "prefix"), [(ON_ROOT, "mine: "), (MINE, OUR_PREFIX)], ids=["root", "no root"]
)
async def test_dict_config_hides_no_error(tmp_path, place, config, prefix):
    log = await log_of(tmp_path, "-v", **{place: f"logging.config.dictConfig({config})"})
    assert_one_error(log, prefix)
    assert "is leaving" in log


@pytest.mark.parametrize(
    ("place", "prefix"), [("module", "mine: "), ("lifespan", "mine: "), ("call", OUR_PREFIX)]
)
async def test_basic_config(tmp_path, place, prefix):
    assert_one_error(await log_of(tmp_path, **{place: BASIC_CONFIG}), prefix)


async def test_file_handler_on_the_root_logger_gets_the_error(tmp_path):
    assert await log_of(tmp_path, lifespan="logging.basicConfig(filename='app.log')") == ""
    assert_one_error((tmp_path / "app.log").read_text(), "ERROR:")


async def test_library_with_a_null_handler_is_heard(tmp_path):
    module = "log = logging.getLogger('lib'); log.addHandler(logging.NullHandler())"
    log = await log_of(tmp_path, module=module, call="log.error('no route')")
    assert log.count("ERROR lib: no route") == 1


@pytest.mark.parametrize(
    ("config", "line"), [("pass", "ERROR lib.pool: no route"), (BASIC_CONFIG, "mine: no route")]
)
async def test_library_with_a_null_handler_is_heard_in_the_lifespan(tmp_path, config, line):
    module = (
        "for name in 'lib', 'lib.pool': logging.getLogger(name).addHandler(logging.NullHandler())"
    )
    call = "logging.getLogger('lib.pool').error('no route')"
    log = await log_of(tmp_path, module=module, lifespan=f"{config}; {call}", call=call)
    assert log.count(line) == log.count(": no route") == 2


PRIVATE_FILE = """
audit = logging.getLogger("audit")
audit.setLevel(logging.DEBUG)
audit.addHandler(logging.FileHandler("audit.log"))
audit.handlers[0].setLevel(logging.{level})
logging.getLogger("audit.lib").addHandler(logging.NullHandler())
"""


@pytest.mark.parametrize(
    ("place", "in_process"),
    [("call", False), ("lifespan", False), pytest.param("call", True, marks=pytest.mark.slow)],
)
async def test_record_for_a_private_file_is_not_printed(tmp_path, place, in_process):
    code = {place: "logging.getLogger('audit.lib').error('sesame'); audit.debug('sesame')"}
    module = PRIVATE_FILE.format(level="INFO")
    log = await log_of(tmp_path, module=module, in_process=in_process, **code)
    assert_one_error(log, OUR_PREFIX)
    assert "sesame" not in log
    assert "sesame" in (tmp_path / "audit.log").read_text()


async def test_warning_that_reaches_no_handler_is_printed(tmp_path):
    module = PRIVATE_FILE.format(level="ERROR")
    log = await log_of(tmp_path, module=module, call="audit.warning('stock is low')")
    assert log.count("WARNING audit: stock is low") == 1


async def test_handler_of_the_librarys_logger_hides_no_error(tmp_path):
    module = "logging.getLogger('barnacle_trio').addHandler(logging.FileHandler('cluster.log'))"
    assert_one_error(await log_of(tmp_path, module=module), OUR_PREFIX)


async def test_verbose_works_beside_a_handler_for_the_librarys_errors(tmp_path):
    module = (
        "errors = logging.FileHandler('errors.log'); errors.setLevel(logging.ERROR); "
        "logging.getLogger('barnacle_trio').addHandler(errors)"
    )
    assert "INFO barnacle_trio.node: " in await log_of(tmp_path, "-v", module=module)


@pytest.mark.slow
async def test_default_handlers_of_django_hide_no_error(tmp_path):
    require_modules("django")
    private = {"class": "logging.FileHandler", "filename": "private.log"}
    config = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"private": private},
        "loggers": {"django.security": {"handlers": ["private"]}},
    }
    (tmp_path / "site_settings.py").write_text(f"LOGGING = {config}")
    call = (
        "logging.getLogger('django.db.backends').error('no receipt'); "
        "logging.getLogger('django.security').error('sesame')"
    )
    log = await log_of(tmp_path, env=environ(DJANGO_SETTINGS_MODULE="site_settings"), call=call)
    assert log.count("no receipt") == 1
    assert "sesame" not in log


async def test_functions_of_logging_are_not_replaced(tmp_path):
    functions = "logging.basicConfig, logging.config.dictConfig, logging.config.fileConfig"
    call = f"logging.error([f.__globals__['__name__'] for f in ({functions})])"
    assert "['logging', 'logging.config', 'logging.config']" in await log_of(tmp_path, call=call)


@pytest.mark.slow
async def test_error_in_a_worker_process(tmp_path):
    module = f"logging.config.dictConfig({ON_ROOT})"
    call = "logging.getLogger('shop').error('no route')"
    log = await log_of(tmp_path, in_process=True, module=module, call=call)
    assert_one_error(log, "mine: ")
    assert log.count("mine: no route") == 1


@pytest.mark.slow
@pytest.mark.parametrize("in_process", [False, True])
@pytest.mark.parametrize(
    ("config", "prefix"),
    [({}, OUR_PREFIX), (ON_DJANGO, OUR_PREFIX), (ON_ROOT, "mine: ")],
    ids=["default", "own logger", "root"],
)
async def test_django_logging(tmp_path, config, prefix, in_process):
    require_modules("django")
    (tmp_path / "site_settings.py").write_text(f"LOGGING = {config}")
    env = environ(DJANGO_SETTINGS_MODULE="site_settings")
    call = "logging.getLogger('shop').error('no route')"
    log = await log_of(tmp_path, env=env, in_process=in_process, call=call)
    assert_one_error(log, prefix)
    assert log.count("no route") == 1
