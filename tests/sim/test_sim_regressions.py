"""Seeds that have found a defect.

A seed that fails in `make test-long` gets a test here, named after the defect.
"""

from __future__ import annotations

import pytest

from .amounts import simulation as amounts
from .audit import simulation as audit
from .bills import simulation as bills
from .bucket import simulation as bucket
from .calls import simulation as calls
from .calls.recount_delays import NO_DELAY
from .corrections import simulation as corrections
from .erasures import simulation as erasures
from .estimates import simulation as estimates
from .joins import simulation as joins
from .mixed import simulation as mixed
from .operations import simulation as operations
from .stores import simulation as stores
from .years import simulation as years

pytestmark = pytest.mark.ci


def test_sim_an_early_offer() -> None:
    """A store that led again while it was still starting offered a snapshot without its archive."""
    stores.PROFILE.check([2_023])


def test_sim_an_unanswered_take_for_a_new_name() -> None:
    """An unanswered `take` was not taken back if the client had to learn the number of the account's name
    first.
    """
    calls.PROFILE.check([40], calls.Options(scripts=("refusals", "takes"), names=True))


def test_sim_an_abandoned_snapshot_during_an_erasure() -> None:
    """A snapshot that nobody fetched kept archive files of an erased account for ever, so the erasure never
    finished.
    """
    erasures.PROFILE.check([54])


def test_sim_a_power_failure_after_an_erasure() -> None:
    """An erasure was finished before the removal of an archive file was durable, and a power failure brought
    the file back.
    """
    erasures.PROFILE.check([1_036])


def test_sim_a_statement_right_after_the_grace_time_is_set() -> None:
    """A query node that didn't know the grace time yet refused the statement for good."""
    joins.PROFILE.check([184, 197])


@pytest.mark.long
def test_sim_moved_credits_after_all_gateways_restart() -> None:
    """A restarted gateway waited a minute before it first compared moved credits with their source."""
    bills.PROFILE.check([1_118], bills.Options(**bills.ONLY_BILLS, plans=False, debt=False))


@pytest.mark.long
def test_sim_a_sender_with_usage_of_an_erased_account() -> None:
    """The report log refused the entries of an erased account because they named the payer, so the sender
    failed for ever.
    """
    bills.PROFILE.check([1_344], bills.Options(**bills.ONLY_BILLS, plans=False, debt=False))


@pytest.mark.long
def test_sim_usage_that_moves_into_the_hours_that_a_sender_reports() -> None:
    """A void of an old event and a late event cancelled out in a closed line, so the sender's report had no
    counterpart.
    """
    bills.PROFILE.check([5_066], bills.Options(**bills.ONLY_BILLS, debt=False))


def test_sim_a_correction_of_a_sealed_day_of_joined_accounts() -> None:
    """The adjustment was left to a review, which waits until the bill's whole month is sealed."""
    mixed.PROFILE.check([7_003, 7_006])


@pytest.mark.long
def test_sim_an_old_void_during_a_review() -> None:
    """A review had read the marks before the void, and left it to a sender, which reports nothing older than
    34 days.
    """
    bills.PROFILE.check([6_186], bills.Options(**bills.ONLY_BILLS, debt=False))


def test_sim_a_late_event_right_after_a_void() -> None:
    """The void used up the account's immediate recount, so an alert was raised from a provisional balance."""
    calls.PROFILE.check([7_090])


def test_sim_a_snapshot_for_a_store_that_has_not_heard_of_an_erasure() -> None:
    """The store's archive was still off, so it installed the snapshot without the raw events below it."""
    erasures.PROFILE.check([7_061])


def test_sim_a_load_that_is_replaced_before_its_call_is_retried() -> None:
    """The retry of `loads.apply` raised NotFoundError for a version that its first attempt had applied."""
    calls.PROFILE.check([7_700_094])


def test_sim_a_grant_in_one_record_with_usage(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its recount waited for a second after a late event's, so an alert was raised from a provisional
    balance.
    """
    monkeypatch.setattr("tests.sim.calls.plans.possible_delays", lambda *_: [NO_DELAY])
    calls.PROFILE.check([7_120_025])


def test_sim_a_void_that_is_stored_during_its_retry() -> None:
    """The retry answered that an earlier call had voided the event, and left moved credits for later."""
    audit.PROFILE.check([155])


def test_sim_an_operation_whose_lease_ends_at_a_running_gateway() -> None:
    """The simulator took the TakenOverError of a task for a defect, though the runner catches it."""
    mixed.PROFILE.check([2_099_994_088])


def test_sim_a_failed_sync_right_after_a_removal() -> None:
    """The checker of LOG-5 expected the records of a replica that the store had removed."""
    stores.PROFILE.check([603_419_705])


def test_sim_a_revert_for_a_sealed_line_without_events() -> None:
    """The review skipped the empty line, so no adjustment billed the restored events."""
    corrections.PROFILE.check([318_163_758])


def test_sim_a_repeated_settlement_that_has_waited() -> None:
    """The repeat had another time, so its chunk was refused, and a reservation made in between stayed."""
    calls.PROFILE.check([123_240_967])


@pytest.mark.long
def test_sim_an_erasure_right_after_a_backdated_grant() -> None:
    """The erasure came before the grant's recount, so covered usage stayed overage."""
    years.PROFILE.check([1_138_346_519])


@pytest.mark.long
def test_sim_a_window_that_ends_during_the_recount_for_a_top_up() -> None:
    """The alerts until the recount's end have the provisional balance."""
    calls.PROFILE.check([2_119_191_255])


@pytest.mark.long
def test_sim_a_reservation_between_a_cancelled_settlement_and_its_repeat() -> None:
    """The client's queue repeats the settlement, which ends the reservation and counts no usage again."""
    calls.PROFILE.check([1_071_734_714])


@pytest.mark.long
def test_sim_a_verifier_on_a_slow_disk() -> None:
    """The verifier reaches the damaged file after more than a minute."""
    years.PROFILE.check([1_963_099_063])


@pytest.mark.long
def test_sim_a_change_of_leader_during_a_backup() -> None:
    """The backup has the old leader's files, so the next backup stores those of the new leader."""
    years.PROFILE.check([429_811_696])


@pytest.mark.long
def test_sim_damage_in_a_spilled_file_that_no_checkpoint_lists() -> None:
    """The verifier read only the checkpoint's files."""
    years.PROFILE.check([769_917_962])


@pytest.mark.long
def test_sim_a_rotten_log_segment_of_a_recovered_store() -> None:
    """The checkers of YEAR-8 and DAMAGE-1 took the store for undamaged."""
    years.PROFILE.check([1_351_050_698])


@pytest.mark.long
def test_sim_an_amount_over_time_beside_a_damaged_later_month() -> None:
    """April's bills were refused, because their levels were computed from July's cells."""
    years.PROFILE.check([115])


@pytest.mark.long
def test_sim_a_range_void_after_a_reverted_amendment_and_a_single_void() -> None:
    """The range covered the voided event through its replacement, so the range's revert charged it again."""
    corrections.PROFILE.check([354_016_940])


@pytest.mark.long
def test_sim_a_late_change_through_another_gateway_just_after_a_grace_period_is_set() -> None:
    """The update returned before the leader knew the grace period, so a sealed total changed."""
    amounts.PROFILE.check([526_776_105])


@pytest.mark.long
def test_sim_a_void_that_waits_while_a_derived_metric_is_created() -> None:
    """The void found an amendment's replacement, whose copy lay in a metric that the gateway hadn't named."""
    calls.PROFILE.check([1_988_649_169])


@pytest.mark.long
def test_sim_moved_credits_pay_the_payers_debt() -> None:
    """The model missed a refill before a separation. A join paid from the newest grant first."""
    options = bills.Options(
        **bills.ONLY_BILLS,
        stores=1,
        partitions=2,
        faults=False,
        plans=False,
        steps=8,
        sender=False,
        metrics=("sum",),
    )
    bills.PROFILE.check([872_004, 872_406], options)


@pytest.mark.long
def test_sim_grants_run_out_before_a_cap_is_full() -> None:
    """The estimate had the cap's date, because the grants ran out beyond their running windows."""
    estimates.PROFILE.check([92_002, 92_003])


@pytest.mark.long
def test_sim_a_failed_sync_after_a_truncation() -> None:
    """The checker of LOG-5 took a former leader's truncated records for committed ones."""
    stores.PROFILE.check([1_254])


@pytest.mark.long
def test_sim_a_snapshot_from_a_damaged_manifest() -> None:
    """A replica that got no archive counted as intact, and had the only replica with the events discarded."""
    stores.PROFILE.check([50])


def test_sim_a_read_right_after_a_metric_is_created_again() -> None:
    """The checker of READ-1 took an answer with the deleted metric's uid for a total of the new metric."""
    stores.PROFILE.check([1_986_738_447])


@pytest.mark.long
def test_sim_more_memory_for_a_store_that_is_starting() -> None:
    """The simulator didn't wait for a starting store to notice its new limit, and a sign-up was refused."""
    years.PROFILE.check([1_347_456_724])


@pytest.mark.long
def test_sim_a_file_is_put_back_while_its_store_starts() -> None:
    """The simulator compared the digests before the store had looked at the file again."""
    years.PROFILE.check([789_863_749])


@pytest.mark.long
def test_sim_credits_last_exactly_until_a_weekend() -> None:
    """The search for a run-out date ended on the Saturday, so the estimate had none."""
    estimates.PROFILE.check([873_306_636])


@pytest.mark.long
def test_sim_a_snapshot_outlives_the_damage_of_a_manifest() -> None:
    """The leader kept offering it, and its receiver was rebuilt without end."""
    stores.PROFILE.check([314_770_471])


@pytest.mark.long
def test_sim_a_move_meets_a_damaged_manifest() -> None:
    """The move is rightly refused, but the simulator's operator didn't try again."""
    years.PROFILE.check([752_561_828])


@pytest.mark.long
def test_sim_two_wait_for_the_first_copy() -> None:
    """The simulator waited for the server's copy in a client's event loop."""
    bucket.PROFILE.check([2_028_172_359])


@pytest.mark.long
def test_sim_a_stop_while_revocations_wait_for_the_bucket() -> None:
    """The stop wrote an older state over them, although the bucket had got them."""
    bucket.PROFILE.check([1_461_699_499])


@pytest.mark.long
def test_sim_a_join_between_stores_whose_clocks_differ() -> None:
    """The moved credits began at the source's time, which the target's clock had yet to reach."""
    operations.PROFILE.check([1_908_181_788])


@pytest.mark.long
def test_sim_a_soft_plan_with_overage_is_cancelled() -> None:
    """The estimate took the overage as a sign that usage goes on without a plan."""
    estimates.PROFILE.check([655_716_644])


@pytest.mark.long
def test_sim_a_power_failure_comes_after_its_restart() -> None:
    """The simulator never started the store again."""
    years.PROFILE.check([385_348_594])
