"""Prints the result of `tallymark ingest`: row counts by outcome, and warnings about possible duplicates."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tallymark_node import output
from tallymark_node.cli.common import Options, confirm, tell
from tallymark_node.output import many

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from tallymark_files.ingestion.earlier_properties import EarlierProperties
    from tallymark_files.ingestion.loader import Repeats, Tally
    from tallymark_files.ingestion.rows_in_loads import Repeated
    from tallymark_files.ingestion.sent_by_programs import Sent
    from tallymark_files.mapping import Manner
    from tallymark_files.recognition.plan import FilePlan

FILTER_ADVICE = "if such rows repeat other usage, leave them out with --where 'COLUMN!=TEXT'"


def confirm_load(events: int) -> None:
    """Ask whether to load so many events."""
    confirm(f"load {many(events, 'event')}?", instead="--yes, or --metric and the columns")


def differing_note(differing: int) -> str:
    """Return how many of the events that are stored already differ from the file's."""
    if not differing:
        return ""
    return f", {differing:,} of them with a different value, time or property: the stored version counts"


def warn(accounts: Collection[int | str], of_options: Sequence[str]) -> None:
    """Warn about names of accounts that readers take for other names, and about options."""
    from tallymark_files.ingestion.lookalike_names import name_warnings

    for warning in [*name_warnings(accounts), *of_options]:
        tell(warning)


def warn_of_source(plan: FilePlan, manner: Manner) -> None:
    """Say so where --source does nothing, because the rows have ids."""
    if manner.source and plan.mapping.id is not None:
        tell(f"--source has no effect, because events are identified by the column {plan.mapping.id} alone")


def warn_of_repeats(plan: FilePlan, manner: Manner, metrics: Collection[str]) -> None:
    """Warn if a metric may already have the file's events as CloudEvents, under other ids."""
    for code in sorted(metrics):
        schema = plan.schemas.get(code)
        is_counting = schema is not None and schema.source is not None and schema.source.type
        if is_counting and not manner.cloud_source:
            tell(
                f"{code} also counts CloudEvents. Rows that applications already sent as CloudEvents count "
                "twice, unless you give the column of event ids (--id) and the CloudEvents' `source` "
                "(--cloud-source)"
            )
            return


def _in_load(found: Repeated) -> str:
    """Say which events of a file count already, because a load has them."""
    time = "" if found.time_ns is None else f" at {output.moment(found.time_ns)} (UTC)"
    these = "these events are" if found.events > 1 else "this event is"
    return (
        f"the load {found.load} of {found.metric} already has {found.events:,} "
        f"event{'s' * (found.events != 1)} of this file, such as one for {found.account}{time}: {these} not "
        "stored again, to avoid double counting. If this is additional usage, give --source"
    )


def _tell_of_properties(properties: EarlierProperties, columns: list[str]) -> None:
    """Say which events an earlier load has stored with other properties."""
    for kind, advice in (
        (
            properties.known,
            "Each counts once, in its stored version. If this is additional usage, give --source",
        ),
        (
            properties.unsure,
            (
                "They are counted again, although they may be the same usage. Use --load and --replace for "
                "exports that change"
            ),
        ),
    ):
        for keys in dict.fromkeys(found.keys for found in kind):
            some = [found for found in kind if found.keys == keys]
            events = sum(found.events for found in some)
            time = "" if some[0].time_ns is None else f" at {output.moment(some[0].time_ns)} (UTC)"
            how = "without" if set(keys) <= set(columns) else "with"
            how = "with another value of" if some[0].is_revision else how
            tell(
                f"{many(events, 'event')} of {some[0].metric}, such as one for {some[0].account}{time}, "
                f"{'are' if events != 1 else 'is'} already stored, {how} {' and '.join(keys)}. {advice}"
            )


def _sent_as_well(sent: Sent) -> str:
    """Say which rows of an applied load may be events that programs have sent."""
    return (
        f"{many(sent.rows, 'row')} of this file may duplicate events of {sent.metric} that "
        f"an application sent, such as one for {sent.account} at {output.moment(sent.time_ns)} (UTC): time "
        "and value are the same. Both count: void the extra event with `tallymark corrections void`"
    )


def tell_of_repeats(repeats: Repeats, properties: Sequence[tuple[str, str]]) -> None:
    """Say which events are, or may be, stored in another form; `properties` are the file's mapping's."""
    for found in repeats.in_loads.found.values():
        tell(_in_load(found))
    _tell_of_properties(repeats.properties, [key for key, _ in properties])
    for equal in repeats.sent.equal.values():
        tell(_sent_as_well(equal))


def report(
    options: Options,
    tally: Tally,
    rejects: Any,
    seconds: float,
    *,
    is_derived: bool,
    other_id: str | None = None,
) -> None:
    """Print how many rows and events had which outcome.

    `other_id` is a column that may have ids of events, and wasn't used for them.
    """
    rate = tally.rows / seconds if seconds > 0 else 0.0
    if options.as_json:
        output.document(
            {
                "rows": tally.rows,
                "events": tally.events,
                "stored": tally.stored,
                "duplicates": tally.duplicates,
                "differing": tally.differing,
                "rejected": tally.rejected,
                "left_out": tally.left_out,
                "filtered": tally.filtered,
                "unfit_sums": tally.unfit_sums,
                "equal": tally.equal,
                "rejects_file": rejects.path if rejects is not None and rejects.count else None,
                "seconds": round(seconds, 3),
                "rows_per_second": round(rate),
            }
        )
        return
    hint = " (events with identical content; see --source)" if is_derived and tally.duplicates else ""
    facts = [
        ("rows", f"{tally.rows:,} in {seconds:.1f} s ({rate:,.0f}/s)"),
        ("stored", f"{tally.stored:,}"),
        ("stored before", f"{tally.duplicates:,}{hint}{differing_note(tally.differing)}"),
        (
            "rejected",
            f"{tally.rejected:,}" + (f" (exit status 1), see {rejects.path}" if tally.rejected else ""),
        ),
    ]
    if tally.equal:
        repeats = f"; if {other_id} identifies duplicates, give --id {other_id}" if other_id else ""
        equal = f"{tally.equal:,}, identical to earlier rows and counted as separate events"
        facts.append(("equal", f"{equal}{repeats}; {FILTER_ADVICE}"))
    if tally.filtered:
        facts.append(("filtered", f"{tally.filtered:,}, which --where excludes"))
    if tally.left_out > tally.filtered:
        facts.append(("left out", f"{tally.left_out - tally.filtered:,}, which are not usage"))
    if tally.unfit_sums:
        one = tally.unfit_sums == 1
        facts.append(
            (
                "sums",
                (
                    f"{tally.unfit_sums:,} total {'row differs' if one else 'rows differ'} from the sum of "
                    "the rows above: the file may be missing rows"
                ),
            )
        )
    output.facts(facts)
    if rejects is None:
        return
    for line, reason in rejects.first:
        output.line(f"  line {line}: {output.printable(reason)}")
    if rejects.count > len(rejects.first):
        output.line(f"  and {rejects.count - len(rejects.first):,} more")
