"""Handles the calls about senders.

Any instance can handle them: all the state is in the coordinator and the report logs. A sender's id is
derived from what it reports and to which endpoint. A retried creation therefore finds the sender that the
first call created, and a sender that is deleted and created again keeps its report log and reports nothing
twice.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from tallymark import AsyncClient
from tallymark_alerts.senders.customers import set_customers
from tallymark_alerts.senders.kinds import KINDS
from tallymark_alerts.senders.metrics import RESTORED, metric_and_problem, read_metric, retention_problem
from tallymark_alerts.senders.ports import Written
from tallymark_alerts.senders.records import STATES, Sender, State, describe, sender_key, state_in, state_key
from tallymark_alerts.senders.report_log import (
    Fate,
    PlannedReport,
    Refusal,
    Step,
    is_in_units,
    parse_identifier,
    report_log_schema,
)
from tallymark_alerts.senders.stripe.rejections import take_back
from tallymark_alerts.senders.usage import ClusterUsage, make_metric
from tallymark_alerts.senders.usage_kinds import usage_of
from tallymark_alerts.webhooks.addresses import check_url
from tallymark_protocol import limits
from tallymark_protocol.definitions.metrics import MetricRecord
from tallymark_protocol.definitions.senders import (
    ID_PREFIX,
    LATE_CHOICES,
    REPORT_TIMES,
    SenderKind,
    ledger_code,
    oldest_reportable,
    reported_metric,
)
from tallymark_protocol.errors import (
    AlreadyExistsError,
    ErrorCode,
    InvalidRequestError,
    NotFoundError,
    RemoteProtocolError,
    UnavailableError,
)
from tallymark_protocol.messages import (
    CustomersResult,
    SenderCreate,
    SenderCustomers,
    SenderDelete,
    SenderList,
    SenderPause,
    SenderResume,
    SenderSettle,
    SendersResult,
    SenderUpdate,
)
from tallymark_protocol.metric_kinds import MetricKind, kind_of
from tallymark_protocol.model import MetricSchema
from tallymark_protocol.periods.boundaries import hour_of
from tallymark_protocol.periods.instants import Period
from tallymark_runtime.cluster.clock_record import check_not_live
from tallymark_runtime.cluster.late_changes import check_same, check_unchanged
from tallymark_runtime.cluster.records import SENDERS, decode_value, feature_key, feature_of, read_cluster
from tallymark_runtime.cluster.separate_copy import PAUSED, first_pause
from tallymark_runtime.coordinator import Coordinator, Delete, Get, KeyValue, Put, absent, unchanged
from tallymark_runtime.server.handlers import handles
from tallymark_runtime.system.clock import Clock

PAUSED_BY_CALL: Final = "paused by a person"
_ATTEMPTS_MAX: Final = 16  # attempts at a change with which other changes interfere
_REMEMBERED_NS_MIN: Final = 86_400 * 10**9  # of event ids, which keep two instances from one report


class SenderCalls:
    """Answers the calls.

    Args:
        coordinator: the cluster's coordinator.
        connect: returns a client of the cluster.
        clock: the time.
        allow_private: whether URLs may have addresses that aren't public.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        connect: Callable[[], Awaitable[AsyncClient]],
        clock: Clock,
        *,
        allow_private: bool,
    ) -> None:
        self._coordinator = coordinator
        self._connect = connect
        self._clock = clock
        self._allow_private = allow_private

    # ------------------------------------------------------------ creating

    @handles
    async def _create(self, call: SenderCreate) -> SendersResult:
        """Create a sender. If it exists, update its secret, start and settings, and return it.

        Raises:
            InvalidRequestError: an argument is invalid, the metric can't be reported, or there are too many
                senders.
            NotFoundError: there is no such metric.
            AlreadyExistsError: there is a sender to the same meter, for other accounts.
            UnavailableError: the cluster can't answer now.
        """
        kind = _checked(call)
        check_not_live(self._clock, call.secret)
        url = call.url or KINDS[kind].url
        check_url(url, allow_private=self._allow_private)
        metric = await read_metric(self._coordinator, call.metric_code)
        if metric is None:
            raise NotFoundError(f"there is no metric {call.metric_code!r}", code=ErrorCode.UNKNOWN_METRIC)
        _check_metric(metric)
        event_name = call.event_name or call.metric_code
        is_of_usage = reported_metric(call.metric_code) == call.metric_code
        # The negated uid gives a sender of a metric's adjustments another id than the sender of its usage.
        sender_id = id_of(
            kind, url, metric.uid if is_of_usage else -metric.uid, event_name, call.name, call.secret
        )
        start_ns = self._start(call.start_ns, metric)
        cluster = await read_cluster(self._coordinator)
        if cluster.dedup_window_ns < _REMEMBERED_NS_MIN:
            raise InvalidRequestError(
                "the cluster forgets event ids within a day (dedup_window_seconds), and a sender's report "
                "log relies on them"
            )
        key = sender_key(sender_id)
        present = (await self._coordinator.range(SENDERS)).items
        others = [item for item in present if item.key != key]
        if len(others) >= limits.SENDERS_MAX:
            raise InvalidRequestError(
                f"there are {limits.SENDERS_MAX} senders already, and no more are allowed"
            )
        meter = url, call.secret, event_name
        every = [decode_value(Sender, other) for other in others]
        siblings = [one for one in every if (one.url, one.secret, one.event_name) == meter]
        # A meter must keep getting values in the same scale, because its price was set for that scale. The
        # earlier values came from an earlier sender with this id, or from another sender to the meter.
        earlier = await read_metric(self._coordinator, ledger_code(sender_id))
        sends_units = kind == "stripe" and call.in_units
        if kind == "stripe" and not sends_units:
            await self._check_no_unit_decimals(reported_metric(call.metric_code))
        if earlier is not None and is_in_units(earlier.schema) != sends_units:
            raise InvalidRequestError(
                f"{event_name!r} has received {'scaled integers' if sends_units else 'values in units'}, and "
                "its price fits those: "
                f"{'omit' if sends_units else 'set'} in_units, or report to a meter with another event name"
            )
        for sibling in siblings if len(others) == len(present) else ():
            _check_scale(
                sibling, 1 if sends_units or kind != "stripe" else 10 ** (metric.schema.places or 0), metric
            )
        await self._make_ledger(sender_id, metric, sends_units=sends_units)
        ledger = await read_metric(self._coordinator, ledger_code(sender_id))
        if ledger is None:
            raise UnavailableError("the sender's report log was deleted at the same time")
        sender = Sender(
            kind=kind,
            url=url,
            secret=call.secret,
            metric_code=call.metric_code,
            metric_uid=metric.uid,
            event_name=event_name,
            name=call.name,
            account_ids=sorted(set(call.account_ids)),
            accounts=call.accounts,
            decimals=metric.schema.places,
            is_count=not metric.schema.aggregation.has_values,
            is_over_time=metric.schema.aggregation.is_over_time,
            ledger_uid=ledger.uid,
            cluster_id=cluster.cluster_id,
            start_ns=start_ns,
            created_at_ns=self._clock.now_ns(),
            paused=await first_pause(self._coordinator, is_from_file=call.is_from_file),
            report_time=call.report_time or "end",
            sends_units=sends_units,
        )
        sender = self._changed(sender, late=call.late)
        result = await self._coordinator.txn(
            [absent(key)], [Put(key, msgspec.msgpack.encode(sender))], [Get(key)]
        )
        if result.succeeded:
            return SendersResult([describe(sender_id, sender, State())])
        known = decode_value(Sender, result.results[0][0])
        if known.account_ids != sender.account_ids:
            raise AlreadyExistsError(
                f"the sender {sender_id} reports to the same address and meter: delete it first, or give the "
                "new one a name"
            )
        changes: dict[str, object] = {}
        if known.secret != sender.secret:
            # The sender may have been paused because the old secret was refused. Only a pause by a caller
            # stays, or that of a separate copy.
            paused = known.paused if known.paused in {PAUSED_BY_CALL, PAUSED} else ""
            changes = {"secret": sender.secret, "paused": paused, "retried_ns": self._clock.now_ns()}
        if call.start_ns and known.start_ns != start_ns:
            changes["start_ns"] = start_ns
        if call.report_time and known.report_time != call.report_time:
            changes["report_time"] = call.report_time
        if call.late and known.late != call.late:
            changes["late"] = call.late
        if not changes:
            return await self._result(sender_id, known)
        return await self._change(sender_id, call.as_of, **changes)

    async def _make_ledger(self, sender_id: str, metric: MetricRecord, *, sends_units: bool) -> None:
        """Create the metric that is a sender's report log, or give it the reported metric's new decimals."""
        try:
            await self._make_metric(report_log_schema(sender_id, metric.schema, sends_units=sends_units))
        except InvalidRequestError as refused:
            raise InvalidRequestError(
                f"the report log for {metric.schema.code!r} can't be made, or that of an earlier sender "
                f"differs: {refused.message}"
            ) from refused

    async def _make_metric(self, schema: MetricSchema) -> None:
        await make_metric(await self._connect(), schema)

    async def _check_no_unit_decimals(self, code: str) -> None:
        """Refuse to report a feature's overage in billionths of a dollar.

        A price for each dollar would bill it a billion times.
        """
        if kind_of(code) is not MetricKind.OVERAGE:
            return
        item = await self._coordinator.get(feature_key(MetricKind.OVERAGE.name_in(code)))
        if item is not None and (unit := feature_of(item).feature.unit) is not None and unit.decimals:
            raise InvalidRequestError(
                f"a scaled integer of {code!r} is a tiny fraction of 1 {unit.name}: set in_units, and price "
                f"the meter for 1 {unit.name}"
            )

    def _start(self, start_ns: int, metric: MetricRecord) -> int:
        """Return the start of the hour in which a sender begins."""
        now_ns = self._clock.now_ns()
        if start_ns > now_ns:
            raise InvalidRequestError("a sender can't start in the future")
        start_ns = hour_of(start_ns or now_ns, metric.zone).start_ns
        if start_ns < oldest_reportable(now_ns, metric.zone):
            raise InvalidRequestError(
                f"usage is reported up to {limits.SENDER_AGE_DAYS_MAX} days back, because Stripe accepts no "
                "older usage: "
                "choose a later start"
            )
        return start_ns

    # ------------------------------------------------------------ reading

    @handles
    async def _list(self, _: SenderList) -> SendersResult:
        """Return all senders, the oldest first. A sender whose record can't be read is left out."""
        revision = (await self._coordinator.range(SENDERS)).revision
        read = await self._coordinator.txn([], [Get(SENDERS, is_prefix=True), Get(STATES, is_prefix=True)])
        senders, states = read.results
        written = {item.key[len(STATES) :]: item for item in states}
        infos = []
        for item in sorted(senders, key=lambda one: one.create_revision):
            name = item.key[len(SENDERS) :]
            try:
                sender = decode_value(Sender, item)
            except RemoteProtocolError:
                continue
            infos.append(describe(name.decode("utf-8", "replace"), sender, state_in(written.get(name))))
        return SendersResult(infos, revision)

    async def _result(self, sender_id: str, sender: Sender) -> SendersResult:
        state = state_in(await self._coordinator.get(state_key(sender_id)))
        return SendersResult([describe(sender_id, sender, state)])

    async def _find(self, sender_id: str) -> tuple[KeyValue, Sender]:
        item = await self._coordinator.get(sender_key(sender_id)) if is_id(sender_id) else None
        if item is None:
            raise NotFoundError(f"no sender has the id {sender_id!r:.80}")
        return item, decode_value(Sender, item)

    # ------------------------------------------------------------ changing

    @handles
    async def _set_customers(self, call: SenderCustomers) -> CustomersResult:
        return await set_customers(self._coordinator, call)

    @handles
    async def _pause(self, call: SenderPause) -> SendersResult:
        return await self._change(call.sender_id, call.as_of, paused=PAUSED_BY_CALL)

    @handles
    async def _update(self, call: SenderUpdate) -> SendersResult:
        _, sender = await self._find(call.sender_id)
        _check_late(sender.kind, call.late)
        if sender.late == call.late:
            return await self._result(call.sender_id, sender)
        return await self._change(call.sender_id, call.as_of, late=call.late)

    def _changed(self, sender: Sender, **changes: object) -> Sender:
        changed = msgspec.structs.replace(sender, **changes)
        since_ns = (sender.next_invoice_ns or self._clock.now_ns()) if changed.late == "next_invoice" else 0
        return msgspec.structs.replace(changed, next_invoice_ns=since_ns)

    async def _change(self, sender_id: str, as_of: int, **changes: object) -> SendersResult:
        for _ in range(_ATTEMPTS_MAX):
            item, sender = await self._find(sender_id)
            check_unchanged(item, as_of, f"the sender {sender_id}")
            changed = self._changed(sender, **changes)
            done = await self._coordinator.txn(
                [unchanged(item)], [Put(item.key, msgspec.msgpack.encode(changed))]
            )
            if done.succeeded:
                return await self._result(sender_id, changed)
        raise _contended()

    @handles
    async def _resume(self, call: SenderResume) -> SendersResult:
        """Have a sender go on, from another start if one is given.

        Raises:
            NotFoundError: no sender has this id, or its metric is gone.
            InvalidRequestError: the sender needs a new start, or can't have this one.
        """
        _, sender = await self._find(call.sender_id)
        metric = await read_metric(self._coordinator, sender.metric_code)
        decimals = sender.decimals if metric is None else metric.schema.places
        changed = msgspec.structs.replace(sender, decimals=decimals)
        metric, problem = await metric_and_problem(self._coordinator, call.sender_id, changed)
        if metric is None or (problem and not (problem == RESTORED and call.start_ns)):
            raise InvalidRequestError(problem)
        if decimals != sender.decimals:
            await self._make_ledger(call.sender_id, metric, sends_units=sender.sends_units)
        cluster_id = (await read_cluster(self._coordinator)).cluster_id
        start_ns = self._start(call.start_ns, metric) if call.start_ns else sender.start_ns
        return await self._change(
            call.sender_id,
            call.as_of,
            paused="",
            cluster_id=cluster_id,
            start_ns=start_ns,
            decimals=decimals,
            retried_ns=self._clock.now_ns(),
        )

    @handles
    async def _delete(self, call: SenderDelete) -> SendersResult:
        """Delete a sender, and return it as it was. Its report log stays.

        Raises:
            NotFoundError: no sender has this id, or it was created after the revision `as_of`.
        """
        sender_id = call.sender_id
        for _ in range(_ATTEMPTS_MAX):
            item, sender = await self._find(sender_id)
            await check_same(self._coordinator, item, call.as_of, f"the sender {sender_id}")
            result = await self._result(sender_id, sender)
            done = await self._coordinator.txn(
                [unchanged(item)], [Delete(item.key), Delete(state_key(sender_id))]
            )
            if done.succeeded:
                return result
        raise _contended()

    @handles
    async def _settle(self, call: SenderSettle) -> SendersResult:
        """Record what a person has found out about a report.

        A missing one is made anew, also if the endpoint had taken it.

        Raises:
            NotFoundError: there is no such sender or report.
            InvalidRequestError: the sender may still find that out by itself.
            AlreadyExistsError: the report is missing, as was recorded already.
        """
        _, sender = await self._find(call.sender_id)
        account_id, start_ns, number = parse_identifier(call.sender_id, sender.ledger_uid, call.identifier)
        usage = usage_of(call.sender_id, sender, await self._connect())
        found = await usage.filed(account_id, Period(start_ns, start_ns + 1))
        filed = next((one for one in found if one.plan.number == number), None)
        if filed is None:
            raise NotFoundError(f"the sender has no report {call.identifier!r:.120}")
        if filed.fate is Fate.OPEN:
            await self._settle_open(call, filed.plan, usage)
        elif call.is_taken and filed.fate is Fate.GONE:
            raise _opposite()
        elif not call.is_taken:
            await take_back(usage, filed, Refusal())
        return await self._result(call.sender_id, sender)

    async def _settle_open(self, call: SenderSettle, plan: PlannedReport, usage: ClusterUsage) -> None:
        """Record what became of a report without an answer."""
        if self._clock.now_ns() - plan.stored_ns <= limits.SENDER_RESEND_NS:
            raise InvalidRequestError(
                "the sender is still retrying the report, and may learn its outcome by itself"
            )
        # First the report is adopted, so that the process that planned it can't withdraw it as well.
        if await usage.write([(plan, Step.ADOPTED)]) == [Written.CONFLICT]:
            if call.is_taken:
                raise _opposite()
            return  # that process has withdrawn it
        if await usage.end(plan, is_taken=call.is_taken) is Written.CONFLICT:
            raise _opposite()


def _check_scale(other: Sender, scale: int, metric: MetricRecord) -> None:
    """Refuse to report in other units than another sender to the same meter: a price fits only one."""
    if other.scale != scale:
        raise InvalidRequestError(
            f"{other.event_name!r} gets one unit of {other.metric_code!r} as {other.scale:,} from another "
            "sender, and would get one "
            f"unit of {metric.schema.code!r} as {scale:,}: give this sender another event name, or delete "
            "the other one"
        )


def id_of(kind: SenderKind, url: str, metric_uid: int, event_name: str, name: str, secret: str) -> str:
    """Return the id of a sender: the same for the same metric, address, meter and name.

    Stripe has one address for real and for test accounts, and tells them apart by the key.
    """
    is_test = KINDS[kind].is_test_secret(secret)
    what = msgspec.msgpack.encode([kind, url, metric_uid, event_name, name, is_test])
    return ID_PREFIX + hashlib.blake2b(what, digest_size=8).hexdigest()


def is_id(sender_id: str) -> bool:
    """Return whether a text can be a sender's id."""
    name = sender_id.removeprefix(ID_PREFIX)
    return name != sender_id and len(name) == 16 and all(one in "0123456789abcdef" for one in name)


def _checked(call: SenderCreate) -> SenderKind:
    """Check the arguments of a new sender, and return its kind. Raises InvalidRequestError."""
    kind = next((kind for kind in KINDS if kind == call.kind), None)
    if kind is None:
        raise InvalidRequestError(f"a sender's kind is {' or '.join(KINDS)}, not {call.kind!r:.40}")
    if call.report_time and call.report_time not in REPORT_TIMES:
        raise InvalidRequestError(
            f"the time of a sender's reports is the {' or the '.join(REPORT_TIMES)} of the hour, not "
            f"{call.report_time!r:.40}"
        )
    _check_late(kind, call.late)
    if KINDS[kind].needs_secret and not call.secret:
        raise InvalidRequestError(f"a sender of the kind {kind} needs a secret key")
    if not KINDS[kind].url and not call.url:
        raise InvalidRequestError(f"a sender of the kind {kind} needs a URL")
    if len(call.secret) > limits.SENDER_SECRET_BYTES_MAX or not all("!" <= one <= "~" for one in call.secret):
        raise InvalidRequestError("a sender's secret has only printable ASCII characters, without spaces")
    for what, text in (("name", call.name), ("event name", call.event_name)):
        if len(text.encode()) > limits.SENDER_TEXT_BYTES_MAX or not text.isprintable():
            raise InvalidRequestError(
                f"a sender's {what} has at most {limits.SENDER_TEXT_BYTES_MAX} bytes, all printable"
            )
    if len(call.account_ids) > limits.SENDER_ACCOUNTS_MAX:
        raise InvalidRequestError(f"a sender names at most {limits.SENDER_ACCOUNTS_MAX} accounts")
    return kind


def _check_late(kind: SenderKind, late: str | None) -> None:
    if late is None:
        return
    if late not in LATE_CHOICES:
        raise InvalidRequestError(f"a sender's late is {' or '.join(LATE_CHOICES)}, not {late!r:.40}")
    if not KINDS[kind].has_invoices:
        raise InvalidRequestError(f"a sender of the kind {kind} knows no invoices: omit late")


def _check_metric(metric: MetricRecord) -> None:
    schema = metric.schema
    if not schema.aggregation.adds_up and schema.time_unit is None:
        raise InvalidRequestError(
            f"metric {schema.code!r} is a {schema.agg_type.name}: only COUNT, SUM and TIME_SUM metrics are "
            "reported"
        )
    if problem := retention_problem(metric):
        raise InvalidRequestError(problem)


def _opposite() -> AlreadyExistsError:
    return AlreadyExistsError("the opposite outcome is recorded already", code=ErrorCode.ID_USED)


def _contended() -> UnavailableError:
    return UnavailableError("other calls keep changing senders", code=ErrorCode.TIMEOUT)
