"""The rules of tracking and of local takes, as one table.

`test_rules.py` runs it against the Python, JavaScript and Go clients. A case is a list of steps: the name of
a method of `Scene`, and its arguments. A step's argument `gives` is the result that it must have. `start`
starts an application, whose options stay for the next one. The metric `calls` draws on the feature `api`, of
which an account has `LIMIT`. The metric `bytes` has two decimals and no limit, and nobody has created
`later`.
"""

LIMIT = 10_000
SMALL = 2**16  # bytes of an outbox


def step(action, **arguments):
    return action, arguments


START, FLUSH, CLOSE, KILL = step("start"), step("flush", gives=True), step("close"), step("kill")
AWAY, BACK = step("route", to=None), step("route", to="production")
QUIET = step("refusals", gives=[])
EMPTY = step("files", gives=[])
CONNECTED = (  # and quiet: the client has asked for its cluster, and has the answer
    START, step("take", count=1, local=False, gives=1), step("track", count=1, metric="bytes", gives=1),
    FLUSH,
)  # fmt: skip


def track(count, metric="bytes", **more):
    return step("track", count=count, metric=metric, **{"gives": count} | more)


def total(units, metric="bytes", **more):
    return step("total", metric=metric, gives=units, **more)


def told(phrase):
    return step("reports", phrase=phrase, gives=True)


def damaged(how, counted):
    return [
        AWAY,
        START,
        track(10),
        CLOSE,
        step("damage", how=how),
        BACK,
        START,
        FLUSH,
        told("damaged"),
        total(counted),
        CLOSE,
        step("files", gives=["damaged"]),
    ]


# For all three clients.
TRACKING = {
    "events count once in memory, though answers are lost": [
        step("start", outbox=False), track(1), FLUSH, step("route", to="production", is_deaf=True),
        track(100), total(101),
        BACK, FLUSH, total(101), QUIET,
    ],
    "an application starts during an outage": [
        AWAY, START, track(100), step("flush", seconds=0.2, gives=False), BACK, FLUSH, total(100), CLOSE,
        EMPTY,
    ],
    "a killed process's events count once": [
        START, track(50), FLUSH, AWAY, track(50), KILL, BACK, START, FLUSH, total(100), QUIET,
    ],
    "a program ends during an outage": [
        START, track(5), FLUSH, AWAY, track(5), step("end", gives=0), BACK, START, FLUSH, total(10),
    ],
    "a full outbox refuses the call": [
        AWAY, step("start", outbox_bytes=SMALL), step("fill", gives="outbox_full"),
        step("is_within", size=SMALL, gives=True), BACK, FLUSH,
        step("total_is_accepted", gives=True), track(1),
    ],
    "a full disk refuses the call": [
        step("mount"), AWAY, START, step("fill", gives="outbox_full"), KILL, START,
        track(1, gives="outbox_full"), BACK, FLUSH,
        step("total_is_accepted", gives=True), step("reports", phrase="damaged", gives=False), track(1),
    ],
    "an application starts on a full disk": [
        step("mount", is_full=True), START, track(1, gives="outbox_full"), step("free"), track(1), FLUSH,
        total(1),
    ],
    "a deleted folder is made again": [
        START, track(1), FLUSH, step("delete_folder"), track(3), FLUSH, total(4),
    ],
    "an unknown metric's events are kept": [
        START, track(3, "later"), track(2), FLUSH, total(2),
        step("refusals", gives=[("unknown_metric", True)] * 3),
        step("resend", gives=(1, 0)), step("create_later"), step("resend", gives=(0, 3)), total(3, "later"),
        step("resend", gives=(0, 0)), CLOSE, EMPTY,
    ],
    "without an outbox, a refusal is only told": [
        step("start", outbox=False), track(1, "later"), FLUSH,
        step("refusals", gives=[("unknown_metric", False)]),
    ],
    "a full outbox keeps all its refused events": [
        AWAY, step("start", outbox_bytes=SMALL), step("fill", metric="later", gives="outbox_full"), BACK,
        FLUSH, step("create_later"),
        step("resend"), step("total_is_accepted", metric="later", gives=True),
    ],
    "kept events give way, the oldest first": [
        step("start", outbox_bytes=SMALL), *[track(100, "later", account="old"), FLUSH],
        *[track(100, "later"), FLUSH] * 12, track(100), FLUSH,
        total(100), told("refused events (unknown_metric) are dropped"),
        step("is_within", size=SMALL, gives=True), step("create_later"), step("resend"),
        total(0, "later", account="old"), step("dropped_and_stored", gives=1_300),
    ],
    "events outside a key are kept": [
        step("start", key="narrow"), track(2), track(3, account="other"), track(4, "calls"), FLUSH, total(2),
        step("refusals", gives=[("not_allowed", True)] * 7), step("resend", gives=(0, 7)),
        total(3, account="other"), total(4, "calls"),
    ],
    **{
        f"events wait for a better key than a {key} one": [
            step("start", key=key), track(2), step("flush", seconds=0.5, gives=False), QUIET, told("wait"),
            CLOSE, step("start", key="admin"), FLUSH, total(2),
        ]
        for key in ("reading", "managing", "wrong")
    },
    "events wait when their key is revoked": [
        step("start", key="narrow"), track(1), FLUSH, step("revoke"), track(2),
        step("flush", seconds=0.5, gives=False), QUIET, CLOSE,
        step("start", key="admin"), FLUSH, total(3),
    ],
    "a conflict isn't kept": [
        START, track(1, id="same"), FLUSH, track(1, id="same", value=2), FLUSH,
        step("refusals", gives=[("conflict", False)]), total(1), CLOSE,
        step("files", gives=["refused.jsonl"]),
    ],
    "zeros are damage": damaged("zeros", 5),
    "a changed byte is damage": damaged("byte", 9),
    "a file that is cut short has damage": damaged("cut", 9),
    "a file names its address before the first contact": [
        AWAY, START, track(5), CLOSE, step("start", at="staging"), FLUSH, told("doesn't send"),
        total(0, of="staging"), CLOSE,
        BACK, step("start", at="route"), FLUSH, total(5),
    ],
    "a file names its cluster, at any address": [
        START, track(1), FLUSH, AWAY, track(5), CLOSE, step("route", to="staging"), START, FLUSH,
        told("doesn't send"), total(0, of="staging"), CLOSE,
        step("start", at="production"), FLUSH, total(6),
    ],
    "waiting events don't follow their address to another cluster": [
        START, track(1), FLUSH, AWAY, track(5), step("route", to="staging"), FLUSH, told("another cluster"),
        track(2), FLUSH, total(2, of="staging"), CLOSE,
        step("start", at="production"), FLUSH, total(6),
    ],
    "a client without contact keeps no file from other clients": [
        START, track(1), FLUSH, AWAY, track(2), KILL, START, step("flush", seconds=0.3, gives=False),
        step("set_aside"),
        step("start", at="production"), FLUSH, total(3),
    ],
    "an operator gives files to another cluster": [
        AWAY, START, track(5), CLOSE, step("reassign", to="staging"), step("start", at="staging"), FLUSH,
        total(5, of="staging"),
    ],
    "a running client sends its own files once an operator reassigns them": [
        START, track(1), FLUSH, AWAY, track(5), step("route", to="staging"), FLUSH, told("another cluster"),
        step("reassign", to="staging"), FLUSH,
        # Python doesn't record how much of a file is stored
        step("total_is_within", of="staging", units=(5, 6), gives=True),
    ],
    "a released file is for any cluster": [step("released_file"), START, FLUSH, total(7), CLOSE, EMPTY],
    "a settlement outlasts an outage and its process": [
        START, step("hold"), AWAY, step("settle", gives="unavailable"), KILL, BACK, START, FLUSH,
        step("balance", gives=(30, 0)),
    ],
    "a settlement from a file isn't dated before its call": [
        START, step("hold"), AWAY, step("settle", gives="unavailable"), KILL, step("wait", seconds=2), BACK,
        START, FLUSH,
        step("settlement_is_at_call", gives=True), step("balance", gives=(30, 0)),
    ],
    "a kept settlement isn't dated before its call": [
        START, step("settle", metric="later", gives="refused"), CLOSE, step("wait", seconds=1),
        step("create_later"), step("resend", gives=(0, 1)),
        step("settlement_is_at_call", metric="later", gives=True),
    ],
    "a settlement that has waited has its own time, and can be repeated": [
        step("start", outbox=False), step("hold"), AWAY, step("settle", gives="unavailable"),
        step("wait", seconds=3), BACK, FLUSH,
        step("settlement_is_older", seconds=2.5, gives=True), step("settle", gives="stored"),
        step("balance", gives=(30, 0)), QUIET,
    ],
    "a settlement of an unknown metric is kept": [
        START, step("hold"), AWAY, step("settle", metric="later", gives="unavailable"), BACK, FLUSH,
        step("refusals", gives=[("unknown_metric", True)]),
        step("create_later"), step("resend", gives=(0, 1)), total(30, "later"), step("balance", gives=(0, 0)),
    ],
    "a refusal that a settlement's caller gets is told once, and kept": [
        START, step("settle", metric="later", gives="refused"), FLUSH, QUIET, step("create_later"),
        step("resend", gives=(0, 1)), total(30, "later"),
    ],
    "a settlement stays for the cluster of its reservation": [
        START, step("hold"), AWAY, step("settle", gives="unavailable"), KILL, step("route", to="staging"),
        START, FLUSH, total(0, "calls", of="staging"),
        CLOSE, BACK, START, FLUSH, step("balance", gives=(30, 0)),
    ],
    **{
        f"a settlement waits for a better key than a {key} one": [
            step("start", key=key), step("settle", gives="refused"), CLOSE, step("start", key="admin"), FLUSH,
            step("balance", gives=(30, 0)),
        ]
        for key in ("reading", "wrong")
    },
    "two resends don't run at once": [
        START, track(3, "later"), FLUSH, step("resend_beside_another", gives=True), step("create_later"),
        step("resend", gives=(0, 3)),
    ],
    "a resend deletes the events of an erased account": [
        START, track(1), track(3, "later"), FLUSH, CLOSE, step("erase"), step("create_later"),
        step("resend", gives=(1, 0)), EMPTY,
    ],
}  # fmt: skip

# Go has no local takes.
TAKING = {
    "local takes serve exactly the limit": [
        START, step("take", count=LIMIT + 5, gives=LIMIT), step("retry_after", gives=True), CLOSE,
        step("balance", gives=(LIMIT, 0)), EMPTY,
    ],
    "a program that ends releases its shares": [
        START, step("warm"), step("end", gives=0), step("balance_is_served", gives=True),
    ],
    "a program with shares ends during an outage": [
        START, step("warm"), AWAY, step("end", gives=0), BACK, START, FLUSH, step("age_notes"),
        step("balance_is_served", gives=True),
    ],
    "a killed process's shares are released, and no others": [
        START, step("warm"), step("hold"), KILL, START, FLUSH, step("holds_share", gives=True),
        step("age_notes"),
        step("balance_is_served", held=1_000, gives=True),
    ],
    "shares stay while their events wait": [
        START, step("warm"), AWAY, step("take", count=3, gives=3), KILL, step("hide_segments"),
        step("age_notes"), BACK, START, FLUSH,
        step("wait", seconds=2), step("holds_share", gives=True), step("hide_segments", hides=False),
        step("balance_is_served", gives=True),
    ],
    "a new cap ends a share that is in use": [
        START, step("take", count=500, gives=500), step("warm"), step("cap_to_nothing"),
        step("is_refused_soon", gives=True),
    ],
    "the server decides while the disk is full": [
        step("mount"), START, step("warm"), step("fill_disk"), step("take", count=500, gives=500), FLUSH,
        step("balance_is_served", gives=True),
    ],
    "otherwise serves, logs and counts": [
        AWAY, START, step("take", count=3, otherwise=True, gives=3), told("allowed unchecked"),
        step("unchecked", gives=3), KILL,
        BACK, START, FLUSH, total(3, "calls"), step("marked", gives=3),
    ],
    "an unanswered take counts once": [
        *CONNECTED, step("route", to="production", is_deaf=True),
        step("take", count=1, local=False, otherwise=True, gives=1), total(2, "calls"), BACK, FLUSH,
        total(2, "calls"), QUIET,
    ],
    "an unanswered take that is voided doesn't come back": [
        *CONNECTED, step("route", to="production", is_deaf=True, ends_with_answer=True),
        step("take", count=1, local=False, otherwise=True, gives=1), total(2, "calls"), KILL,
        step("void_last"), BACK, START, FLUSH, total(1, "calls"), QUIET,
    ],
    "an unanswered take that was refused doesn't count, also after a kill": [
        *CONNECTED, step("route", to="production", is_deaf=True, ends_with_answer=True),
        step("take", count=1, local=False, otherwise=False, gives=0), total(2, "calls"), KILL, BACK, START,
        FLUSH, total(1, "calls"),
    ],
    "otherwise serves nothing that can't be counted": [
        AWAY, step("start", outbox_bytes=SMALL), step("fill", gives="outbox_full"),
        step("take", count=1, otherwise=True, gives="outbox_full"),
    ],
    "the end of a block raises nothing in an outage": [
        START, step("enter"), AWAY, step("leave", gives="returned"), KILL, BACK, START, FLUSH,
        step("balance", gives=(30, 0)),
    ],
    "closing settles a block that runs": [START, step("enter"), CLOSE, step("balance", gives=(30, 0)), EMPTY],
    "usage after a block's end counts": [
        START, step("enter"), step("leave", gives="returned"), AWAY, step("use"), step("use"), KILL, BACK,
        START, FLUSH, step("balance", gives=(90, 0)),
    ],
    "without an outbox, the end of a block raises in an outage, and still counts": [
        step("start", outbox=False), step("enter"), AWAY, step("leave", gives="unavailable"), BACK, FLUSH,
        step("balance", gives=(30, 0)),
    ],
}  # fmt: skip

# One case of each kind. The long run has all cases, and Go.
IN_CI = {
    "a killed process's events count once",
    "a program ends during an outage",
    "a full disk refuses the call",
    "an unknown metric's events are kept",
    "events outside a key are kept",
    "zeros are damage",
    "a file names its cluster, at any address",
    "a released file is for any cluster",
    "a settlement from a file isn't dated before its call",
    "a killed process's shares are released, and no others",
    "otherwise serves, logs and counts",
    "usage after a block's end counts",
}
assert {*TRACKING, *TAKING} >= IN_CI
