"""The settings of an API instance."""

from __future__ import annotations

from pathlib import Path

import msgspec


class StripeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """How an instance follows Stripe."""

    key: str
    webhook_secret: str
    url: str
    keeps_past_due: bool  # whether an account keeps its plan while Stripe retries a payment
    compare_interval_s: float  # 0: as often as the budget of reads allows


class ApiConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an instance."""

    listen: str = "127.0.0.1:0"
    gateways: list[str] = []  # empty: those registered with the coordinator
    # Names by which browsers may reach it, besides localhost and IP addresses. None: all names.
    hosts: list[str] | None = []
    is_exposed: bool = False  # whether other machines may reach it
    frames: list[str] = []  # origins of sites that may show a customer's page in a frame
    origins: list[str] = []  # of sites whose pages may read with customer tokens
    brand_color: str = ""  # of a customer's page, as CSS has it
    brand_logo: str = ""  # the path of a picture for that page
    outbox: str = ""  # the folder in which the gate's takes wait; "": the cluster decides each take
    # `backup_wait`: the cluster decides each take, and `outbox` only has what an earlier process has left.
    has_backup_wait: bool = False
    version: str = ""
    waits: bool = False  # whether the HTTP server is loaded only when somebody connects
    is_held: bool = False  # whether connections wait until `ApiInstance.accept` is called
    stripe: StripeConfig | None = None  # None: Stripe isn't followed


def has_waiting_takes(config: ApiConfig) -> bool:
    """Return whether an earlier process may have left takes or shares of the gate in the outbox."""
    return bool(config.outbox) and any(Path(config.outbox).glob("*"))
