"""`/v1/metrics`: creates, reads, changes and deletes metrics."""

from __future__ import annotations

from typing import Final

from tallymark import AlreadyExistsError, InvalidRequestError, MetricSchema
from tallymark_api import limits
from tallymark_api.requests.route import Answer, ApiContext, Call, Permit, Routes
from tallymark_api.requests.scopes import covered_metrics, metric_in_path, nothing
from tallymark_documents.metrics import document_of, schema_of
from tallymark_documents.usage import Metric, Metrics
from tallymark_protocol.permissions import Right, check_source
from tallymark_runtime.auth.delegation import with_right_to_read


def _read_by(call: Call) -> list[str]:
    """Return the metrics whose events a metric counts (itself, and any source), and the path's metric."""
    metric: Metric = call.document
    source = metric.source
    codes = [metric.code] if source is None or not source.metric else [metric.code, source.metric]
    return [call.path["code"], *codes] if "code" in call.path else codes


_USERS: Final = (Right.INGEST, Right.READ, Right.MANAGE, Right.ADMIN)
_DEFINING: Final = Permit((Right.MANAGE,), metrics=_read_by)
ROUTES = Routes()


@ROUTES.add("GET", "/v1/metrics", {200: Metrics}, Permit(_USERS, nothing, covered_metrics))
async def list_metrics(context: ApiContext, call: Call) -> Answer:
    """List metrics."""
    covered = call.permissions.metrics
    found = await context.client.metrics.list()
    return Answer(
        200, Metrics([document_of(schema) for schema in found if covered is None or schema.code in covered])
    )


async def created(context: ApiContext, call: Call, schema: MetricSchema) -> tuple[MetricSchema, bool]:
    """Create a metric for a request that may do so; return it, and whether it is new.

    Raises:
        AlreadyExistsError: there is a metric with this code and another schema.
        NotAllowedError: the caller's key doesn't cover all events that the metric would count.
    """
    covered = call.permissions.metrics
    if covered is not None and await context.metrics.lookup(schema.code) is None:
        check_source(covered, schema.source, None)
    try:
        made = await context.client.metrics.create(schema)
    except AlreadyExistsError as error:
        if not error.identical:
            raise
        return schema, False
    await context.metrics.catch_up()
    return made, True


@ROUTES.add(
    "POST", "/v1/metrics", {201: Metric, 200: Metric}, _DEFINING, body=Metric, bytes_max=limits.BODY_BYTES_MAX
)
async def create_metric(context: ApiContext, call: Call) -> Answer:
    """Create a metric.

    201: the metric was created. 200: an identical metric already exists.
    """
    made, is_new = await created(context, call, schema_of(call.document))
    return Answer(201 if is_new else 200, document_of(made))


@ROUTES.add("GET", "/v1/metrics/{code}", {200: Metric}, Permit(_USERS, nothing, metric_in_path))
async def get_metric(context: ApiContext, call: Call) -> Answer:
    """Read a metric."""
    return Answer(200, document_of(await context.client.metrics.get(call.path["code"])))


@ROUTES.add(
    "PUT", "/v1/metrics/{code}", {200: Metric}, _DEFINING, body=Metric, bytes_max=limits.BODY_BYTES_MAX
)
async def update_metric(context: ApiContext, call: Call) -> Answer:
    """Change a metric.

    You can append thresholds and dimension values to their lists, and set the description, `retain_raw_days`
    and (only once) `decimals`. `decimals` also applies to earlier events: with 2, a total of 1400 becomes 14.
    """
    schema = schema_of(call.document)
    if schema.code != call.path["code"]:
        raise InvalidRequestError("the code in the body differs from the code in the path")
    covered = call.permissions.metrics
    if covered is not None:
        known = await context.client.metrics.get(schema.code)
        check_source(covered, schema.source, known.source)
    with with_right_to_read():  # new decimals are refused if they would change the meaning of stored usage
        updated = await context.client.metrics.update(schema)
    return Answer(200, document_of(updated))


@ROUTES.add("DELETE", "/v1/metrics/{code}", {204: None}, Permit((Right.MANAGE,), metrics=metric_in_path))
async def delete_metric(context: ApiContext, call: Call) -> Answer:
    """Delete a metric."""
    await context.client.metrics.delete(call.path["code"])
    return Answer(204)
