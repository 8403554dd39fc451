"""The words that identify the columns of usage files, the most indicative first.

A word also matches as a prefix: `kunde` matches `kundennr`.
"""

from __future__ import annotations

import re
from typing import Final

ACCOUNTS: Final = (
    ("account", "customer", "tenant", "client", "kunde", "subscriber", "cliente", "klant", "mandant",
     "consumer"),
    ("subject", "subscription", "organization", "organisation", "org", "company", "firma", "workspace",
     "project"),
    ("team", "user", "owner", "member", "email"),
)  # fmt: skip
# What belongs to a customer's machine: `client_ip`, `user_agent`.
MACHINES: Final = frozenset(
    {"ip", "ipv4", "ipv6", "address", "addr", "host", "hostname", "port", "agent", "version", "os", "browser"}
)
# What many accounts have in common: `userType`, `customer_country`.
ATTRIBUTES: Final = frozenset({"type", "status", "country"})
TIMES: Final = (
    ("timestamp", "datetime", "occurred", "time", "date", "day", "hour", "datum", "tag", "stunde", "fecha",
     "jour"),
    ("ts", "at", "start", "when", "month", "monat", "week", "woche", "period", "bucket", "from", "window",
     "interval"),
)  # fmt: skip
# The times at which a database took a row. They are those of usage only where no other column has these.
RECORDED: Final = frozenset(
    {"created", "inserted", "recorded", "received", "logged", "ingested", "processed", "loaded", "synced",
     "indexed"}
)  # fmt: skip
ENDS: Final = frozenset({"end", "ended", "finished", "completed", "until"})
LATER: Final = frozenset(
    {"updated", "modified", "changed", "expires", "due", "deleted", "stored", "imported", "exported",
     "export", "invoice",
     "invoiced", "billed", "report", "reported", "paid"}
)  # fmt: skip
VALUES: Final = (
    ("quantity", "qty", "amount", "value", "usage", "consumed", "menge", "anzahl", "verbrauch", "units",
     "cantidad"),
    ("calls", "aufrufe", "requests", "minutes", "minuten", "hours", "stunden", "seconds", "tokens", "bytes",
     "gb", "mb", "kb",
     "gib", "volume", "duration", "count", "messages", "events", "seats", "storage"),
)  # fmt: skip
# What is counted one by one. All else that has values may have fractions in the next file, though the first
# one has none.
COUNTED: Final = frozenset(
    {"anzahl", "calls", "aufrufe", "requests", "tokens", "bytes", "count", "messages", "events", "seats",
     "units", "segments"}
)  # fmt: skip
DURATIONS: Final = frozenset({"elapsed", "runtime", "walltime", "dauer", "laufzeit", "spent", "worked"})
GENERAL_VALUES: Final = frozenset(VALUES[0])  # they don't name what is counted
# Money is what counts only where no column has a quantity.
MONEY: Final = (
    ("cost", "spend", "charge", "fee", "betrag", "kosten", "total", "sum", "usd", "eur", "gbp", "revenue"),
)
NO_VALUES: Final = frozenset(
    {"status", "code", "port", "year", "version", "price", "rate", "multiplier", "percent", "lat", "lon",
     "msec", "epoch"}
)  # fmt: skip
# Columns of texts such as `10 GB` that say what was bought, and not how much was used.
KINDS: Final = frozenset(
    {"plan", "tier", "type", "sku", "model", "product", "instance", "class", "name", "version", "tarif"}
)
CLOCKS: Final = frozenset({"time", "hour", "clock", "uhrzeit", "zeit", "heure", "hora", "tijd"})
METRICS: Final = (
    ("metric", "metriccode", "metricname", "meter", "metername", "metercode"),
    ("eventname",),
    ("eventtype",),
)
# Dimensions that say whether a row is final. A later export has the same usage with another value in them.
FINALITY: Final = frozenset({"estimated", "provisional", "preliminary", "final", "finalized", "finalised"})
# The columns of ids, those first that name an event and nothing else.
IDS: Final = (
    "eventid",
    "idempotencykey",
    "id",
    "transactionid",
    "messageid",
    "identifier",
    "uuid",
    "guid",
    "recordid",
    "requestid",
)
ID_WORDS: Final = frozenset({"id", "jobid", "jobidraw", "job", "task", "step", "nr", "no", "number"})
# What happens once, so that its id is that of one event: `request_id`, `message.id`.
EVENTS: Final = ("event", "message", "msg", "request", "req", "response", "completion", "transaction")
# In a file's name: the month that it is of, and which of several versions it is.
_MONTHS: Final = (
    "january|february|march|april|may|june|july|august|september|october|november|december|"
    "januar|februar|märz|mai|juni|juli|oktober|dezember"
)
_YEAR: Final = r"(19|20)\d\d"
_MONTH: Final = r"(0?[1-9]|1[0-2]|jan|feb|mar|apr|jun|jul|aug|sep|sept|oct|nov|dec|okt|dez)"
VERSIONS: Final = re.compile(
    rf"(?<![^\W_])({_YEAR}([-_. ]?{_MONTH}([-_. ]?[0-3]?\d)?)?|([0-3]?\d[-_. ])?{_MONTH}[-_. ]{_YEAR}|"
    rf"v\d+|\(\d+\)|{_MONTHS}|"
    r"corrected|correction|korrigiert|final|copy|kopie)(?![^\W_])",
    re.IGNORECASE,
)
NO_DIMENSIONS: Final = frozenset(
    {
        "name",
        "description",
        "notes",
        "note",
        "comment",
        "body",
        "text",
        "url",
        "uri",
        "email",
        "tags",
        "address",
        "ip",
        "agent",
        "referer",
        "referrer",
    }
)

_WORDS = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[^\W\d_A-Z]+|[0-9]+")


def words_of(name: str) -> list[str]:
    """Return the words of a name: `lineItem/UsageAmount` has `line`, `item`, `usage`, `amount`."""
    return [word.lower() for word in _WORDS.findall(name)]


def rank_of(words: list[str], tiers: tuple[tuple[str, ...], ...]) -> int:
    """Return how well a name's words fit: 10 for the last tier, 10 more for each earlier tier, else 0."""
    for number, tier in enumerate(tiers):
        for word in words:
            if any(word == known or (len(known) > 3 and word.startswith(known)) for known in tier):
                return 10 * (len(tiers) - number)
    return 0
