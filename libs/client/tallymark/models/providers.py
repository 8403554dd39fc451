"""Copies a provider's client, and gives the copy an HTTP client that is metered.

A client that could call a model in another way is refused. `docs/reference/python-hooks.md` lists the private
names in this module.
"""

from __future__ import annotations

import inspect
import sys
from typing import Any, Final, cast

from tallymark.models.hook import Meter, extended, hooked, is_asynchronous, is_hooked, library_of
from tallymark.models.payers import keeping_payer
from tallymark_protocol.errors import InvalidRequestError

_NO_WEBSOCKETS: Final = "tallymark://a-metered-client-opens-no-websockets"


def metered[T](provider: T, meter: Meter) -> T:
    """Return a copy of a provider's client whose requests are metered. It shares the original's connections.

    Raises:
        InvalidRequestError: it can't be metered, or only one of the two clients is asynchronous.
    """
    google = sys.modules.get("google.genai.client")
    try:
        if google is not None and isinstance(provider, (google.Client, google.AsyncClient)):
            return cast("T", _google_copy(provider, meter))
        return cast("T", _copy_with_options(provider, meter))
    except (AttributeError, TypeError) as error:
        raise _unfit(provider, f"this version of its library isn't supported ({error})") from error


def _unfit(provider: object, reason: str) -> InvalidRequestError:
    return InvalidRequestError(f"this {type(provider).__name__} can't be metered: {reason}")


def _check_kind(provider: object, meter: Meter, *, is_async: bool) -> None:
    if is_async != meter.is_async:
        needed = "an AsyncClient" if is_async else "a Client"
        raise InvalidRequestError(f"{type(provider).__name__} is metered by {needed} of Tallymark")


# ---------------------------------------------------------------- OpenAI and Anthropic, also in the clouds


def _copy_with_options(provider: Any, meter: Meter) -> Any:
    http = getattr(provider, "_client", None)
    if not hasattr(provider, "with_options") or not hasattr(http, "build_request"):
        raise InvalidRequestError(
            f"meter takes a client of OpenAI, Anthropic or google.genai, not {type(provider).__name__}"
        )
    _check_kind(provider, meter, is_async=is_asynchronous(http))
    if (getattr(provider, "workload_identity", None) or {}).get("type") == "x509":
        raise _unfit(provider, "with an X.509 identity it bypasses its HTTP client, so use other credentials")
    own = hooked(http, meter)
    found = provider.with_options(http_client=own)
    if found._client is not own:
        raise _unfit(provider, "its `with_options` ignores `http_client`")
    return _with_metered_copies(found, meter)


def _with_metered_copies(provider: Any, meter: Meter) -> Any:
    """Keep a client's copies metered and without WebSockets, whichever options they get."""
    copy = provider.with_options

    def with_options(**options: Any) -> Any:
        if (http := options.get("http_client")) is not None and not is_hooked(http):
            options["http_client"] = hooked(http, meter)
        return _with_metered_copies(copy(**options), meter)

    provider.copy = provider.with_options = with_options
    if hasattr(provider, "websocket_base_url"):
        provider.websocket_base_url = _NO_WEBSOCKETS
    return provider


# ---------------------------------------------------------------- Google


def _google_copy(provider: Any, meter: Meter) -> Any:
    """Copy a `genai.Client` or its `aio`. Both make all requests through one API client."""
    is_aio, source = not hasattr(provider, "aio"), provider._api_client
    if is_aio:
        _check_kind(provider, meter, is_async=True)
    _check_google_transport(provider, meter)
    blocking, asynchronous = hooked(source._httpx_client, meter), hooked(source._async_httpx_client, meter)
    api = object.__new__(extended(_GoogleApi, cast("Any", type(source))))
    vars(api).update(vars(source))
    api._owner, api._httpx_client, api._async_httpx_client = provider, blocking, asynchronous
    # With these options, the library uses neither aiohttp nor requests.
    api._http_options = source._http_options.model_copy(
        update={"httpx_client": blocking, "httpx_async_client": asynchronous}
    )
    if api._use_aiohttp() or not hasattr(source, "_websocket_ssl_ctx"):
        raise _unfit(provider, "this version of its library isn't supported")
    if is_aio:
        return _with_billed_streams(type(provider)(api))
    found = object.__new__(type(provider))
    found._get_api_client = lambda **_: api
    sys.modules["google.genai.client"].Client.__init__(found)  # a subclass may take other arguments
    if found._api_client is not api:
        raise _unfit(provider, "this version of its library isn't supported")
    _with_billed_streams(found.aio)
    return _with_billed_streams(found)


def _check_google_transport(provider: Any, meter: Meter) -> None:
    """Refuse a client whose settings would be lost if it sent through httpx."""
    api = provider._api_client
    if api._async_httpx_client is None or getattr(api, "_use_google_auth_sync", bool)():
        raise _unfit(
            provider,
            "google-auth makes its mutual TLS, so give it an `httpx_client` and an `httpx_async_client` "
            "with your certificate",
        )
    if meter.is_async and api._use_aiohttp():
        options = api._http_options
        known = inspect.signature(library_of(api._async_httpx_client).AsyncClient).parameters
        if getattr(options, "aiohttp_client", None) or {*(options.async_client_args or ())} - {*known}:
            raise _unfit(provider, "it has settings for aiohttp, so give it an `httpx_async_client` instead")


def _with_billed_streams(client: Any) -> Any:
    """Google's streams send their requests while they are read, which may be in another account's block."""
    _mix_in(_GoogleModels, client.models)
    return _mix_in(_GoogleClient, client)


def _mix_in(own: type, instance: Any) -> Any:
    if not isinstance(instance, own):
        instance.__class__ = extended(own, instance.__class__)
    return instance


class _GoogleClient:
    def __del__(self) -> None:
        """Leave the connections to the original."""

    @property
    def chats(self) -> Any:
        return _mix_in(_GoogleChats, cast("Any", super()).chats)


class _GoogleModels:
    def generate_content_stream(self, *args: Any, **kwargs: Any) -> Any:
        return keeping_payer(cast("Any", super()).generate_content_stream(*args, **kwargs))


class _GoogleChats:
    def create(self, *args: Any, **kwargs: Any) -> Any:
        return _mix_in(_GoogleChat, cast("Any", super()).create(*args, **kwargs))


class _GoogleChat:
    def send_message_stream(self, *args: Any, **kwargs: Any) -> Any:
        return keeping_payer(cast("Any", super()).send_message_stream(*args, **kwargs))


class _GoogleApi:
    _owner: Any  # the original client, which closes its connections when it is freed

    def __del__(self) -> None:
        """Leave the connections to the original."""

    def close(self) -> None:
        self._owner._api_client.close()

    async def aclose(self) -> None:
        await self._owner._api_client.aclose()

    def __getattribute__(self, name: str) -> Any:
        if name in {"_websocket_base_url", "_websocket_ssl_ctx"}:  # each WebSocket needs one of them
            raise InvalidRequestError(
                "a metered client opens no WebSockets: use a client that isn't metered, and `reserve`"
            )
        return super().__getattribute__(name)
