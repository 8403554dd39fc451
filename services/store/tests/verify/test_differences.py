"""What differs between a checkpoint and a recount is named, whichever parts of the state there are."""

from tallymark_protocol.model import Event
from tallymark_store.verify.differences import report_differences
from tallymark_store.verify.findings import Report

from ..partition.test_ledger import Run, grant_event


def test_a_grant_that_differs_is_named() -> None:
    """Totals, ids and the rest are the same."""
    running, recounted = Run(1), Run(1)
    for run in (running, recounted):
        run.store([grant_event(1, "api", 30, id="credits")])
        run.store([Event(1, "tokens", 2)])
        run.driver.sync()
    grants = running.driver.partitions[0].judged.ledger.tables.grants
    grants["used"][0] = 1
    report = Report()
    report_differences(running.driver.partitions[0], recounted.driver.partitions[0], "", report)
    assert [finding.sentence for finding in report.findings] == [
        "the digest of grants in the checkpoint doesn't match the recount"
    ]
