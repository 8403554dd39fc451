"""Size, count and time limits of HTTP requests.

A request over a limit is refused quickly, so other requests are still served.
"""

from typing import Final

from tallymark_protocol.limits import FEW_ROWS
from tallymark_runtime.system.memory import MIB, by_memory, size_by_memory

# Of a request with events, a file or a metric, unpacked.
BODY_BYTES_MAX: Final = size_by_memory(4 * MIB, 16 * MIB)
DOCUMENT_BYTES_MAX: Final = 1024 * 1024  # of any other request
DOCUMENT_VALUES_MAX: Final = 20_000  # in the JSON of a request, unless its route says otherwise
# In a request with events: `BODY_BYTES_MAX` of them have fewer.
BODY_VALUES_MAX: Final = size_by_memory(550_000, 2_200_000)
LAGO_VALUES_MAX: Final = 100_000  # in a batch of Lago's events, which is read in one step
OTLP_BYTES_MAX: Final = size_by_memory(2 * MIB, 8 * MIB)  # of an export, unpacked
# Of an export: values of JSON, or messages of protobuf.
OTLP_VALUES_MAX: Final = size_by_memory(150_000, 600_000)
OTLP_ATTRIBUTES_MAX: Final = 10_000  # of one resource, scope, point or span
OTLP_LEVELS_MAX: Final = 2_000  # readings of gauges in an export that become levels
FILE_ROWS_MAX: Final = size_by_memory(200_000, 1_000_000)  # of a file, which may be packed
FILE_UNPACKED_MAX: Final = 512 * 1024 * 1024  # bytes that a packed file may hold
FILE_SECONDS: Final = 120.0  # for a file to be read
FILE_LOAD_SECONDS: Final = 600.0  # for its events to be stored
FILE_PROCESSOR_SECONDS: Final = 300  # for both, on the processor
# Of a process that reads a file, for each of its slots.
FILE_MEMORY_BYTES: Final = size_by_memory(200 * MIB, 320 * MIB)
# A file takes one, and a large workbook both, as it is in memory as a whole.
FILE_SLOTS: Final = size_by_memory(1, 2)
WORKBOOK_BYTES: Final = 4 * 1024 * 1024  # from which on a workbook is large
FILES_WAITING_MAX: Final = 32  # further files get the status 429; see `admission.quotas`
FILE_WAIT_SECONDS: Final = 60.0  # for a file's turn to come
FILE_ANSWER_BYTES_MAX: Final = size_by_memory(8 * MIB, 64 * MIB)  # of what a process says about a file
FILE_REFUSED_MAX: Final = 1_000  # refused rows that an answer lists
EVENTS_MAX: Final = 100_000  # of a request
BODY_SECONDS: Final = 30.0  # for a request's body to arrive
# Of the requests in progress, whose bodies have arrived; more get the status 429. See `admission.quotas`.
REQUESTS_MAX: Final = by_memory(2_048, 16_384)
PENDING_BYTES_MAX: Final = by_memory(12 * MIB, 64 * MIB)
DECODED_SIZE_FACTOR: Final = 12  # a decoded body takes so many times its size
# Few large bodies are at work at once. The others wait.
LARGE_BODY_BYTES: Final = 64 * 1024
LARGE_BODIES_AT_ONCE: Final = by_memory(2, 8)  # half of them for one caller
CONNECT_SECONDS: Final = 5.0  # for which the first requests wait for a gateway
CALL_SECONDS: Final = 25.0  # for the cluster to answer, retries included
GATE_SECONDS: Final = 1.0  # for which a proxy's sub-request waits for a silent cluster
GATE_BACKUP_WAIT_SECONDS: Final = 3.0  # the same with `backup_wait`, where a take may need several uploads
# Of an account within a second, from which on the gate asks for a share. For fewer takes, shares cost the
# server more than they save.
GATE_SHARE_TAKES_MIN: Final = 20
GATE_QUOTA_SECONDS: Final = 60  # for which the quota in `RateLimit-Policy` is believed
GATE_QUOTA_WAIT_SECONDS: Final = 0.25  # for the cluster to name it
GATE_REMEMBERED_MAX: Final = 16_384  # quotas
GATE_OUTBOX_SECONDS: Final = 0.1  # in which a healthy server stores a take from a share
GATE_CLOSE_SECONDS: Final = 5.0  # for the gate's last takes to be stored
ANSWER_BYTES_MAX: Final = size_by_memory(16 * MIB, 64 * MIB)  # of an answer with many rows
ANSWERS_AT_ONCE: Final = 2  # with many rows, that are being made
ANSWER_WAIT_SECONDS: Final = 25.0  # for the turn to make one
LONG_BYTES: Final = 64 * 1024  # from which on an answer waits for its reader in the server's memory
# Of such answers, half of it for one caller; others wait, or get the status 429.
UNREAD_BYTES_MAX: Final = by_memory(16 * MIB, 64 * MIB)
PAGE_MAX: Final = 10_000  # rows of a page
SHORT_PAGE: Final = FEW_ROWS  # up to which a page doesn't wait for long answers
VIEW_METRICS_MAX: Final = 50  # of a customer's view
VIEW_CAP_VALUES_MAX: Final = 10  # members or other values that it lists for each cap
KEY_BYTES_MAX: Final = 255  # of an `Idempotency-Key`
KEPT_SECONDS: Final = 86_400  # for which answers to requests with such a key are kept
KEPT_BYTES_MAX: Final = 32 * 1024  # of an answer, compressed; of a longer one the status is kept
KEPT_SLOTS: Final = 512  # that have the answers
KEPT_SLOT_BYTES: Final = 64 * 1024  # of the answers in a slot; the caller with the most loses its oldest
STRIPE_EVENT_BYTES_MAX: Final = 256 * 1024  # of a request of Stripe's webhook
# Stripe's objects that wait to be fetched; further events get the status 429.
STRIPE_SIGNALS_MAX: Final = 10_000
STRIPE_REQUEST_SECONDS: Final = 30.0  # for Stripe to respond
STRIPE_LISTED_MAX: Final = 500_000  # subscriptions, recent checkouts or recent refunds of a comparison
STRIPE_CHECKOUT_DAYS: Final = 35  # for which a checkout can be granted, and a lost refund is found
STRIPE_EVENT_DAYS: Final = 30  # for which Stripe lists an event
STRIPE_WAITING_EVENTS_MAX: Final = 2_000  # that the cursor names; further ones hold the cursor back
STRIPE_POLL_SECONDS: Final = 14 * 60  # between two reads of Stripe's events: at most 3,189 reads a month
STRIPE_COMPARISON_READS: Final = 600  # a month, for the comparisons whose interval isn't set
STRIPE_NOTICE_DAYS: Final = 7  # for which a `Notice`, or a lost dispute without credits, is listed
STRIPE_DISPUTE_DAYS: Final = 430  # for which a lost dispute is remembered: 13 months and the running month
STRIPE_DISPUTES_MAX: Final = 5_000  # disputed payments that are remembered
STRIPE_GIVEN_UP_DAYS: Final = 430  # for which a void or uncollectible invoice is remembered
STRIPE_DEBTORS_MAX: Final = 5_000  # customers whose unpaid invoices are remembered
STRIPE_LOOKUP_KEYS_MAX: Final = 2_000  # prices whose lookup key, or whose meter, is remembered
STRIPE_PAYERS_MAX: Final = 100  # Stripe customers of one account
STRIPE_LAPSE_DAYS: Final = 365  # after a pause for an unpaid invoice, in which a payment undoes the pause
STRIPE_LAPSES_MAX: Final = 100  # such pauses of one account that are remembered
STRIPE_MISMATCHES_MAX: Final = 500  # differences from Stripe that are listed
KEY_CLIENTS_MAX = 16  # idle clients that act for a key, each with connections of its own

# A WebSocket tries so many nodes of its role, each for so long. The SDK waits 5 seconds for the handshake.
RELAY_ATTEMPTS: Final = 3
RELAY_CONNECT_SECONDS: Final = 1.5
