"""The namespaces of the blocking client, such as `client.metrics` and `client.loads`."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from tallymark.blocking.wrappers import BlockingCalls, blocking, iterating, like
from tallymark.cluster.accounts import AsyncAccounts
from tallymark.cluster.caps import AsyncCaps
from tallymark.cluster.features import AsyncFeatures
from tallymark.cluster.keys import AsyncKeys
from tallymark.cluster.loads import AsyncLoads
from tallymark.cluster.metrics import AsyncMetrics
from tallymark.cluster.operations import AsyncOperations
from tallymark.cluster.plans import AsyncPlans
from tallymark.cluster.senders import AsyncSenders
from tallymark.cluster.webhooks import AsyncWebhooks
from tallymark.history.adjustments import AsyncAdjustments
from tallymark.history.named_corrections import AsyncCorrections

T = TypeVar("T")


class Namespace(BlockingCalls):
    """A group of related calls of a `Client`. The calls run on the client's background thread."""

    def __init__(self, client: BlockingCalls, part: object) -> None:
        self._client = client
        self._async = part

    def _wait(self, work: Coroutine[Any, Any, T]) -> T:
        return self._client._wait(work)

    def _is_running(self) -> bool:
        return self._client._is_running()


class Metrics(Namespace):
    """Metric definitions: `client.metrics` of a `Client`. The blocking version of `AsyncMetrics`."""

    create = blocking(AsyncMetrics.create)
    update = blocking(AsyncMetrics.update)
    edit = blocking(AsyncMetrics.edit)
    get = blocking(AsyncMetrics.get)
    list = blocking(AsyncMetrics.list)
    zones = blocking(AsyncMetrics.zones)
    delete = blocking(AsyncMetrics.delete)


class Features(Namespace):
    """Feature definitions: `client.features` of a `Client`. The blocking version of `AsyncFeatures`."""

    create = blocking(AsyncFeatures.create)
    update = blocking(AsyncFeatures.update)
    get = blocking(AsyncFeatures.get)
    list = blocking(AsyncFeatures.list)
    delete = blocking(AsyncFeatures.delete)


class Plans(Namespace):
    """Plan definitions: `client.plans` of a `Client`. The blocking version of `AsyncPlans`."""

    create = blocking(AsyncPlans.create)
    update = blocking(AsyncPlans.update)
    preview = blocking(AsyncPlans.preview)
    get = blocking(AsyncPlans.get)
    versions = blocking(AsyncPlans.versions)
    list = blocking(AsyncPlans.list)
    delete = blocking(AsyncPlans.delete)
    subscriber_counts = blocking(AsyncPlans.subscriber_counts)
    subscribers = iterating(AsyncPlans.subscribers)
    migrate = blocking(AsyncPlans.migrate)
    what_if = blocking(AsyncPlans.what_if)


class Caps(Namespace):
    """The caps of accounts: `client.caps` of a `Client`. The blocking version of `AsyncCaps`."""

    list = blocking(AsyncCaps.list)
    set = blocking(AsyncCaps.set)
    remove = blocking(AsyncCaps.remove)


class Accounts(Namespace):
    """Account names, billing days, joins and erasures: `client.accounts` of a `Client`.

    The blocking version of `AsyncAccounts`.
    """

    list = iterating(AsyncAccounts.list)
    page = blocking(AsyncAccounts.page)
    forget = blocking(AsyncAccounts.forget)
    erase = blocking(AsyncAccounts.erase)
    erasure = blocking(AsyncAccounts.erasure)
    erasures = blocking(AsyncAccounts.erasures)
    join = blocking(AsyncAccounts.join)
    separate = blocking(AsyncAccounts.separate)
    joins = blocking(AsyncAccounts.joins)
    set_billing = blocking(AsyncAccounts.set_billing)
    billing = blocking(AsyncAccounts.billing)


class BlockingLoads(Namespace):
    """Bulk loads: `client.loads` of a `Client`.

    The blocking version of `AsyncLoads`, which explains loads.
    """

    create = blocking(AsyncLoads.create)
    begin = blocking(AsyncLoads.begin)
    complete = blocking(AsyncLoads.complete)
    apply = blocking(AsyncLoads.apply)
    repeats = blocking(AsyncLoads.repeats)
    revert = blocking(AsyncLoads.revert)
    discard = blocking(AsyncLoads.discard)
    get = blocking(AsyncLoads.get)
    list = blocking(AsyncLoads.list)

    @like(AsyncLoads.new_mark)
    def new_mark(self) -> str:
        return self._begin(AsyncLoads.new_mark)


class Corrections(Namespace):
    """Named corrections: `client.corrections` of a `Client`.

    The blocking version of `AsyncCorrections`, which explains them.
    """

    preview = blocking(AsyncCorrections.preview)
    apply = blocking(AsyncCorrections.apply)
    revert = blocking(AsyncCorrections.revert)
    get = blocking(AsyncCorrections.get)
    list = blocking(AsyncCorrections.list)


class Adjustments(Namespace):
    """Changes to closed bills: `client.adjustments` of a `Client`.

    The blocking version of `AsyncAdjustments`.
    """

    list = blocking(AsyncAdjustments.list)
    settle = blocking(AsyncAdjustments.settle)


class Operations(Namespace):
    """The cluster's audit log: `client.operations` of a `Client`.

    The blocking version of `AsyncOperations`.
    """

    list = iterating(AsyncOperations.list)


class Webhooks(Namespace):
    """Webhooks that receive alerts: `client.webhooks` of a `Client`.

    The blocking version of `AsyncWebhooks`.
    """

    create = blocking(AsyncWebhooks.create)
    list = blocking(AsyncWebhooks.list)
    get = blocking(AsyncWebhooks.get)
    delete = blocking(AsyncWebhooks.delete)
    dead_letters = blocking(AsyncWebhooks.dead_letters)
    redeliver = blocking(AsyncWebhooks.redeliver)


class Senders(Namespace):
    """Server jobs that report usage: `client.senders` of a `Client`.

    The blocking version of `AsyncSenders`.
    """

    create = blocking(AsyncSenders.create)
    list = blocking(AsyncSenders.list)
    get = blocking(AsyncSenders.get)
    pause = blocking(AsyncSenders.pause)
    resume = blocking(AsyncSenders.resume)
    delete = blocking(AsyncSenders.delete)
    settle = blocking(AsyncSenders.settle)
    set_customers = blocking(AsyncSenders.set_customers)
    customers = blocking(AsyncSenders.customers)


class BlockingKeys(Namespace):
    """Keys and customer tokens: `client.keys` of a `Client`.

    The blocking version of `AsyncKeys`, which lists the required rights.
    """

    create = blocking(AsyncKeys.create)
    list = blocking(AsyncKeys.list)
    revoke = blocking(AsyncKeys.revoke)
    require = blocking(AsyncKeys.require)
    token = blocking(AsyncKeys.token)
    renew_tokens = blocking(AsyncKeys.renew_tokens)
