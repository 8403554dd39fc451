"""A filter selects rows, and changes neither their ids nor the checks of the file."""

import shlex

import pytest

from tallymark_files.ingestion.preview import look_at
from tallymark_files.rows.skipped import FILTERED, SUMS, UNFIT
from tallymark_protocol.errors import InvalidRequestError
from tallymark_protocol.model import AggType, MetricSchema

from .test_files_events import events_of, ids_of, plan_of
from .test_files_layouts import DAY, lines_of, question_of, totals_of

pytestmark = pytest.mark.ci

ROWS = (
    f"customer,day,state,minutes\na,{DAY},ok,1\nb,{DAY}, retried ,2\nc,{DAY},failed,4\nd,{DAY},,8\n"
    f"e,{DAY},gepru\u0308ft,16\nf,{DAY},a*b (c),32\n"
)
JOBS = "JobID|Partition|Account|Start|Elapsed\n" + "".join(
    f"{job}{step}|{'' if step else 'gpu'}|optics|{DAY}T08:00:00|{elapsed}\n"
    for job, elapsed in (("71", "1-00:00:00"), ("72_1", "00:01:40"), ("72_2", "00:01:40"))
    for step in ("", ".batch", ".extern")
)


def look_of(text, **options):
    table, plan, reader = plan_of(text, **options)
    return look_at(table, plan, reader)


@pytest.mark.parametrize(
    ("where", "accounts"),
    [
        (["state=ok"], "a"),
        (["State = ok", "state=retried"], "ab"),
        (["state!=ok", "state!="], "bcef"),
        (["state=*ed", "customer!=c"], "b"),
        (["state=NULL"], "d"),
        (["state=geprüft"], "e"),
        ([r"state=*\**(c)"], "f"),
    ],
)
def test_conditions_select_rows(where, accounts):
    """Cells are trimmed and normalised, as accounts are."""
    assert "".join(totals_of(ROWS, where=tuple(where))[0]) == accounts


@pytest.mark.parametrize("condition", ["state", "=ok", "minutes>=5", "state==ok", "state=~ok", "stat=ok"])
def test_a_condition_that_cant_apply_is_refused(condition):
    """Operators of other languages aren't taken for text."""
    with pytest.raises(InvalidRequestError, match="--where: "):
        totals_of(ROWS, where=(condition,))


def test_a_misspelt_text_is_an_error_or_a_warning():
    """An error if no row is left."""
    with pytest.raises(InvalidRequestError, match="no row meets the conditions"):
        look_of(ROWS, where=("state=OK",))
    assert look_of(ROWS, where=("state!=faild",)).warnings == [
        "no row has 'faild' in state, so the condition state!=faild has no effect"
    ]


def test_a_row_has_the_same_id_under_any_filter():
    """So loads of a file's parts lose no identical event, and a repeated load counts none twice."""
    text = "customer,day,state,minutes\n" + "".join(f"a,{DAY},{state},5\n" for state in "xyxz")
    whole = ids_of(text)
    assert len(set(whole)) == 4
    assert ids_of(text, where=("state=x",)) == whole[::2]
    assert ids_of(text, where=("state!=x",)) == whole[1::2]
    look = look_of(text, where=("state=y",), properties=())
    assert (look.equal, look.left_out) == (0, {FILTERED: 3})
    assert "identical to an excluded row above them: 1" in look.warnings[0]
    assert look_of(text, where=("state=x",), properties=()).equal == 1


def test_an_excluded_row_affects_no_other_row():
    """Not with its id, its currency, its errors or its metric."""
    text = (
        f"id,customer,day,metric,cost,state\n1,a,{DAY},fees,$9,open\n1,a,{DAY},fees,€5,paid\n"
        f"2,,never,other,much,open\n3,a,{DAY},other,€1,open\n"
    )
    options = {"id": "id", "value": "cost", "time": "day", "where": ("state=paid",), "properties": ()}
    assert events_of(text, **options) == ([("fees", "a", 5, DAY, {})], {}, {FILTERED: 3})
    assert [schema.code for schema in plan_of(text, **options)[1].new] == ["fees"]
    look = look_of(text, **options)
    assert (look.repeated, look.rejected, [*look.metrics]) == (0, 0, ["fees"])


@pytest.mark.parametrize(("stated", "reason"), [(12, SUMS), (5, SUMS), (20, UNFIT)])
def test_a_total_row_has_the_sum_of_all_rows_or_of_the_kept_ones(stated, reason):
    """It never counts, though it meets the condition."""
    text = f"customer,day,minutes\na,{DAY},5\nb,{DAY},7\nTotal,,{stated}\n"
    events, refused, left_out = events_of(text, where=("customer!=b",))
    assert ([event[2] for event in events], refused, left_out) == ([5], {}, {FILTERED: 1, reason: 1})


def test_a_filter_applies_to_turned_tables_and_to_entries_of_lists():
    """But not to the entries of a list that aren't the rows."""
    assert totals_of("customer,2026-10,2026-11\na,1,2\nb,4,8\n", where=("customer=b",))[0] == {"b": 12}
    entries = [{"model": "x", "tokens": 1}, {"model": "y", "tokens": 2}]
    text = lines_of(*[{"customer": "a", "day": DAY, "calls": entries}] * 2)
    assert totals_of(text, where=("calls.model=y",))[0] == {"a": 4}
    with pytest.raises(InvalidRequestError, match="each whole object is one row"):
        totals_of(text, value="", where=("calls.model=y",))


@pytest.mark.parametrize("options", [{}, {"id": "JobID"}, {"where": ("JobID!=*.batch",)}])
def test_rows_that_repeat_their_parent_are_a_question(options):
    """Ids don't settle it, nor does a filter that leaves some of the steps."""
    assert question_of(JOBS, value="Elapsed", **options) == ("where", ["JobID!=*.*", "JobID=*"])


@pytest.mark.parametrize(
    ("condition", "total"), [("JobID!=*.*", 86_600), ("Partition!=", 86_600), ("JobID=*", 259_800)]
)
def test_a_filter_answers_the_question_about_parents(condition, total):
    """Two identical jobs both count."""
    existing = [MetricSchema(code="jobs", agg_type=AggType.SUM)]
    found = totals_of(JOBS, existing, metric="jobs", value="Elapsed", where=(condition,))
    assert found == ({"optics": total}, {})


def test_children_with_usage_of_their_own_are_no_question():
    """Only a child with its parent's value repeats it."""
    text = f"task_id,customer,day,minutes\nt1,a,{DAY},5\nt1/1,a,{DAY},3\nt2,a,{DAY},4\nt2/1,a,{DAY},1\n"
    assert totals_of(text)[0] == {"a": 13}
    assert question_of(text.replace(",3\n", ",5\n").replace(",1\n", ",4\n"))[1][0] == "task_id!=*/*"


STEPS = "job_id,customer,day,job_minutes,step,step_minutes\n" + "".join(
    f"{job},a,{DAY},{whole},{step},{part}\n"
    for job, whole in (("j1", 10), ("j2", 20))
    for step, part in (("build", whole - 3), ("test", 3))
)


@pytest.mark.parametrize("value", ["job_minutes", "elapsed"])
def test_a_value_that_repeats_under_an_id_is_a_question(value):
    """With the job in its name, or without. The steps' own values are no question."""
    text = STEPS.replace("job_minutes", value)
    assert question_of(text, value=value) == ("id", ["job_id", ""])
    assert totals_of(text, value=value, id="")[0] == {"a": 60}
    assert totals_of(text, value="step_minutes")[0] == {"a": 30}


def test_ids_of_steps_dont_settle_a_repeated_value():
    """Each step would still count the whole job."""
    assert question_of(STEPS, value="job_minutes", id="step") == ("where", ["job_id=*"])
    assert not totals_of(STEPS, value="job_minutes", id="step", where=("job_id=*",))[1]


@pytest.mark.parametrize("cell", ["", " ", "NULL", "-", "n/a"])
@pytest.mark.parametrize("row", ["{},2026-11-24,7", "b,2026-11-24,{}"])
def test_a_row_with_an_empty_cell_names_the_condition_that_excludes_it(row, cell):
    """For an account and for a value, however the file writes that there is none."""
    text = f"customer,day,minutes\na,{DAY},5\n{row.format(cell)}\n"
    said = {"metric": "minutes", "account": "customer", "value": "minutes"}
    (reason,) = totals_of(text, **said)[1].values()
    where = shlex.split(reason.partition(" --where ")[2])
    assert totals_of(text, where=tuple(where), **said) == ({"a": 5}, {})


def test_estimated_rows_get_a_warning():
    """Unless the filter excludes them."""
    text = f"customer,day,cost,Estimated\na,{DAY},5,true\nb,{DAY},7,false\n"
    assert "Estimated!=true" in look_of(text).warnings[0]
    assert not look_of(text, where=("Estimated!=true",)).warnings
