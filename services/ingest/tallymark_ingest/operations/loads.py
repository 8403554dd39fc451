"""The steps that apply and revert loads."""

from __future__ import annotations

from tallymark import internal
from tallymark_ingest.operations.run import STEP_S, Outcome, Run
from tallymark_protocol.definitions.loads import LoadState
from tallymark_protocol.errors import ErrorCode, InvalidRequestError, NotFoundError, UnavailableError
from tallymark_protocol.messages import LoadApply, LoadInfo, LoadList, LoadRevert, LoadsRequest, LoadsResult


async def apply_loads(run: Run, request: LoadsRequest) -> Outcome:
    """Apply the loads of several metrics. None is applied unless all versions are there, and complete."""
    is_new = run.saved(bool)
    if is_new is None:
        infos = {code: await info_of(run, code, request.name) for code in request.versions}
        versions = {code: applicable(infos[code], version) for code, version in request.versions.items()}
        for code, version in versions.items():
            if _is_reverted(infos[code], version):  # a request that comes late must not undo the revert
                raise InvalidRequestError(
                    f"the load {request.name!r} of {code!r} was reverted: apply it to that metric alone"
                )
        is_new = await run.save(not all(counts(infos[code], version) for code, version in versions.items()))
    failures = []
    for done, (code, version) in enumerate(request.versions.items(), 1):
        try:
            if not _is_reverted(await info_of(run, code, request.name), version):
                await switch(run, LoadApply(code, request.name, version))
        # the metric was deleted, or a later version applied: as if that came after this operation
        except NotFoundError as error:
            failures.append(f"{code!r} ({error.message})")
        except InvalidRequestError as error:  # a period was sealed meanwhile
            failures.append(f"{code!r} ({error.message})")
        run.advance(done, len(request.versions))
    if failures:
        raise NotFoundError(
            f"the load {request.name!r} is applied to all its metrics except {', '.join(failures[:3])}"
        )
    return Outcome(is_new)


def _is_reverted(info: LoadInfo, version: str) -> bool:
    return info.state == LoadState.REVERTED and info.code == version


async def info_of(run: Run, metric_code: str, name: str) -> LoadInfo:
    """Return a load. Raises NotFoundError."""
    found: LoadsResult = await internal.call(run.client, LoadList(metric_code), LoadsResult, STEP_S)
    for info in found.loads:
        if info.name == name:
            return info
    raise NotFoundError(f"the metric {metric_code!r} has no load {name!r:.80}")


def applicable(info: LoadInfo, version: str) -> str:
    """Return a version that can be applied; for "" the newest one.

    Raises:
        NotFoundError: the version has ended.
        InvalidRequestError: the version is incomplete.
    """
    version = version or info.staged_code or info.code
    are_complete = {info.code: True} | {one.code: one.is_complete for one in info.versions}
    if version not in are_complete:
        raise NotFoundError(
            f"the load {info.name!r} doesn't have this version any more: a later version replaced it, or it "
            "was discarded"
        )
    if not are_complete[version]:
        raise InvalidRequestError(
            f"the load {info.name!r} can't be applied yet: its file is still being stored, or was cut off"
        )
    return version


def counts(info: LoadInfo, version: str) -> bool:
    """Return whether a version of a load counts."""
    return info.state == LoadState.APPLIED and info.code == version


async def switch(run: Run, call: LoadApply | LoadRevert) -> None:
    """Apply or revert a version.

    The call names the load's state, so that it undoes nothing if it arrives after the operation's end.
    """
    info = await info_of(run, call.metric_code, call.name)
    await run.check_owned()
    try:
        await internal.call(
            run.client,
            type(call)(call.metric_code, call.name, call.code, info.changed_at_ns),
            LoadsResult,
            STEP_S,
        )
    except UnavailableError as error:
        error.retriable |= error.code == ErrorCode.CHANGED  # the next attempt reads the load again
        raise
