"""Reports from peers: how they are checked, merged and rendered."""

import json

import pytest

from barnacle_trio._calls.table.merge import merge
from barnacle_trio._calls.table.render import add_to_snapshot, render_table
from barnacle_trio._calls.table.report import (
    MAX_FUNCTIONS,
    Activity,
    Declared,
    KeyWaits,
    Lost,
    Queue,
    Report,
    decode_report,
    encode_report,
)

EMBED = Declared("embed", "(text: str) -> list[float]", 2)
BUSY = Activity("embed", 2, 9.8, [(0.201, 90), (1.5, 10)], 1, 2)
QUEUE = Queue("embed", "web@h", "7.0", 58, 5.8, 10)
REPORT = Report.create([EMBED], [BUSY], [QUEUE])


def test_report_survives_encoding():
    assert decode_report(encode_report(REPORT, with_declared=True), {}, 10) == REPORT
    short = encode_report(REPORT, with_declared=False)
    assert b"float" not in short
    assert decode_report(short, {REPORT.digest: [EMBED]}, 10) == REPORT


def test_waits_for_keys_are_an_optional_column():
    keyed = BUSY._replace(key_waits=KeyWaits(False, "the key 'acme'", 1.5, "old@h"))
    report = Report.create([EMBED], [keyed], [QUEUE])
    fields = json.loads(encode_report(report, with_declared=True))
    assert decode_report(json.dumps(fields).encode(), {}, 10) == report

    fields["activity"][0][-1] = [False, "too short"]
    with pytest.raises(ValueError, match="expected 4 values"):
        decode_report(json.dumps(fields).encode(), {}, 10)

    fields["activity"][0].pop()  # A node of 3.0.0 sends this.
    assert decode_report(json.dumps(fields).encode(), {}, 10) == REPORT


def test_problem_with_long_paths_keeps_its_end():
    text = f"a call in {'/folder' * 40} waits for one in {'/folder' * 40}: raise max_concurrent"
    report = Report.create([EMBED], [BUSY._replace(problems=[("deadlock", text)])], [])
    received = decode_report(encode_report(report, with_declared=True), {}, 10)
    assert render_table(merge({"w@h": received}, {}))[-1].endswith(text)


@pytest.mark.parametrize(
    "change",
    [
        {"digest": "\ud800"},
        {"declared": None},
        {"declared": [[1, "", 1]]},
        {"declared": [EMBED] * (MAX_FUNCTIONS + 1)},
        {"activity": [BUSY[:-2]]},
        {"activity": [BUSY._replace(rate=float("nan"))]},
        {"activity": [BUSY._replace(errors=10**400)]},
        {"activity": [BUSY._replace(run_times=[(1, 1)] * 100)]},
        {"activity": [BUSY._replace(problems=[("batch", 1)])]},
        {"activity": [BUSY._replace(problems=[("batch", "")] * 100)]},
        {"activity": [BUSY._replace(seconds_since_success="never")]},
        {"activity": [BUSY._replace(seconds_since_last_error=-1)]},
        {"activity": [BUSY._replace(stall_location=None)]},
        {"left_out": -1},
        {"queues": [QUEUE] * 11},
        {"queues": [QUEUE._replace(length=-1)]},
        {"queues": [QUEUE._replace(waited="long")]},
        {"queues": {}},
    ],
)
def test_malformed_report_is_refused(change):
    fields = json.loads(encode_report(REPORT, with_declared=True)) | change
    with pytest.raises(ValueError, match=r"malformed|expected"):
        decode_report(json.dumps(fields).encode(), {}, 10)


def test_shortened_report_keeps_problems():
    stuck = BUSY._replace(name="stuck", used_slots=1, stuck_calls=1)
    report = Report.create([], [BUSY, stuck], [QUEUE._replace(waited=1), QUEUE]).shortened(1)
    assert (report.activity, report.queues, report.is_complete) == ([stuck], [QUEUE], False)
    assert "too low" in render_table(merge({"a@h": report}, {}))[-1]


def test_shortened_report_keeps_failing_function_without_recent_calls():
    failing = Activity("failing", 0, 0, [], 0, 0, consecutive_errors=5)
    assert Report.create([], [BUSY, failing], []).shortened(1).activity == [failing]


def test_idle_functions_beyond_limit_are_counted():
    idle = [EMBED._replace(name=f"a{number}") for number in range(MAX_FUNCTIONS + 99)]
    data = encode_report(Report.create([*idle, EMBED], [BUSY], [QUEUE]), with_declared=True)
    table = merge(dict.fromkeys(["a@h", "b@h"], decode_report(data, {}, 10)), {})

    assert (table["functions"][0]["name"], table["functions"][0]["slots"]) == ("embed", 4)
    assert (table["left_out"], table["complete"]) == (100, True)
    assert render_table(table)[-1] == "100 more functions are not shown."


def test_problem_that_worker_has_logged_replaces_advice_to_add_workers():
    slow = BUSY._replace(problems=[("batch", "lower batch=32"), ("of a later release", "")])
    table = merge({"a@h": Report.create([EMBED], [slow], [QUEUE])}, {})
    assert render_table(table)[-2:] == [
        "! embed: on a@h, lower batch=32",
        "! embed: 58 calls are waiting, for up to 5.8 s",
    ]


def test_caller_is_counted_once_and_knows_its_own_queue_best():
    def waiting(reports):
        return merge(reports, {})["functions"][0]["waiting"]

    other = Report.create([EMBED], [], [QUEUE, QUEUE._replace(caller="8.0", length=2)])
    workers = {"a@h": REPORT, "b@h": other}
    assert waiting(workers) == 60
    assert waiting({**workers, "web@h": Report.create([], [], [QUEUE._replace(length=3)])}) == 3


def test_text_of_table():
    table = merge({"a@h": REPORT, "b@h": REPORT}, {"mute@h": ["embed", "greet"], "beam@h": []})
    assert render_table(table) == [
        "  FUNCTION  WORKERS  SLOTS  WAITING  CALLS/S  MEDIAN    P95  ERRORS  GAVE UP  SIGNATURE",
        "! embed           3    4/4       58       20  201 ms  1.5 s       2       14  "
        "(text: str) -> list[float]",
        "  greet           1      -        0        -       -      -       -        0  -",
        "",
        "! embed: 58 calls are waiting, for up to 5.8 s: add workers, or raise max_concurrent",
        "No numbers from mute@h: no response, or answer_status=False.",
    ]


def test_control_characters_do_not_reach_terminal():
    evil = "x\x1b[2J\n\u202e\x9b"
    declared = [Declared(evil, evil, 1)]
    stuck = Activity(evil, 1, 0, [], 0, 0, 1, 11.0, evil)
    reports = {
        evil: Report.create(declared, [stuck], []),
        "b@h": Report.create([declared[0]._replace(signature="(x)")], [], []),
    }
    lines = render_table(merge(reports, {f"{evil}@old": [evil]}))
    assert sum(line.count("[2J") for line in lines) == 8
    assert all(line.isprintable() for line in lines)


def snapshot_with(headline):
    node = {"name": "a@h", "cordoned": False}
    return {"headline": headline, "node": node, "peers": {}, "unserved_functions": []}


@pytest.mark.parametrize(
    ("level", "text", "new_level", "start"),
    [
        ("whole", "All 2 other nodes are up", "needs_you", "Calls"),
        ("mending", "1 of 3 nodes is missing", "needs_you", "1 of 3 nodes is missing; calls"),
        ("stopped", "This node is leaving", "stopped", "This node is leaving; calls"),
    ],
)
def test_headline_reports_problems(level, text, new_level, start):
    snapshot = snapshot_with({"level": level, "text": text, "findings": []})
    idle = Report.create([EMBED], [], [])
    assert add_to_snapshot(snapshot, merge({"a@h": idle}, {}))["headline"] == snapshot["headline"]

    other = Report.create([EMBED._replace(signature="(x)")], [BUSY._replace(stuck_calls=1)], [])
    headline = add_to_snapshot(snapshot, merge({"a@h": REPORT, "b@h": other}, {}))["headline"]
    assert headline["level"] == new_level
    assert headline["text"] == (
        f"{start} of embed are waiting too long; cancelled calls of embed are stuck; "
        "the signatures of embed differ between workers"
    )


@pytest.mark.parametrize(
    ("workers", "text"),
    [(["a@h"], "This worker is serving, and sees no other workers"), ([], "No other nodes")],
)
def test_headline_of_node_without_peers(workers, text):
    headline = {"level": "alone", "text": "No other nodes", "findings": []}
    table = merge(dict.fromkeys(workers, Report.create([EMBED], [], [])), {})
    snapshot = add_to_snapshot(snapshot_with(headline), table)
    assert snapshot["headline"] == {**headline, "text": text}


def test_lost_functions_are_limited():
    report = REPORT._replace(lost=(Lost("mail", "mailer@h", 5.0),))
    fields = json.loads(encode_report(report, with_declared=True))
    assert decode_report(json.dumps(fields).encode(), {}, 10) == report

    fields["lost"] *= 101
    with pytest.raises(ValueError, match="at most 100 rows"):
        decode_report(json.dumps(fields).encode(), {}, 10)


def test_loss_dates_from_its_first_witness():
    def witness(worker, seconds):
        return Report.create([], [], [])._replace(lost=[Lost("mail", worker, seconds)])

    reports = {
        "early@h": witness("mailer@h", 74),
        "thawed@h": witness("mailer@h", 4),
        "distant@h": witness("predecessor@h", 3000),
    }
    text = "! mail: its last worker, mailer@h, was lost 1 min 14 s ago"
    assert render_table(merge(reports, {}))[-1] == text


def test_cordoned_worker_does_not_hide_a_silent_one():
    cordoned = Report.create([EMBED], [], [])._replace(is_draining=True)
    table = merge({"a@h": cordoned}, {"b@h": ["embed"]}, silent={"b@h"})
    assert [problem["kind"] for problem in table["functions"][0]["problems"]] == ["timeouts"]


def test_queue_of_cordoned_worker_has_no_advice_about_slots():
    table = merge({"a@h": REPORT._replace(is_draining=True)}, {})
    assert "! embed: 58 calls are waiting, for up to 5.8 s" in render_table(table)
