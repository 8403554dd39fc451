"""The payments of grants, encoded like their marks: one line of JSON for each event that has set any."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

import msgspec

from tallymark_protocol.definitions.payments import Payment, Returned, hashed
from tallymark_store.ledger.storage.account_bytes import AccountBytes

Returns = list[tuple[int, Returned]]


class PaymentChange(NamedTuple):
    """What one event sets of a grant's payment."""

    grant: int  # the offset of the event that created the grant
    time_ns: int  # the event's append time, or the earlier time from which its amount applies
    payment: Payment
    is_missed: bool = False  # whether the grant's amount couldn't follow `payment.returned`


_encode: Final = msgspec.json.Encoder().encode_lines
_decode: Final = msgspec.json.Decoder(PaymentChange).decode_lines


class GrantPayments(AccountBytes):
    """The payments of one ledger's grants."""

    def of(self, account: int) -> dict[int, Payment]:
        """Return an account's payments by the grant's offset."""
        found: dict[int, Payment] = {}
        for grant, _, payment, _ in _decode(self._values.get(account, b"")):
            found[grant] = found[grant].changed_by(payment) if grant in found else payment
        return found

    def returns(self, account: int) -> dict[int, Returns]:
        """Return by grant each `Payment.returned` after its time. A later one replaces the earlier ones."""
        found: dict[int, Returns] = {}
        for grant, time_ns, payment, _ in _decode(self._values.get(account, b"")):
            if payment.returned is not None:
                found.setdefault(grant, []).append((time_ns, payment.returned))
        return found

    def followed_and_missed(self, account: int, grant: int) -> tuple[Returns, Returns]:
        """Return the `returns` that a grant's amount has followed, and the later ones."""
        followed, missed = Returns(), Returns()
        for one in _decode(self._values.get(account, b"")):
            if one.grant == grant and one.payment.returned is not None:
                missed.append((one.time_ns, one.payment.returned))
                if not one.is_missed:
                    followed, missed = [*followed, missed[-1]], []
        return followed, missed

    def find(self, stripe_id: str, accounts: Iterable[int]) -> list[tuple[int, int]]:
        """Return the account and the offset of each grant of some accounts that has Stripe's id."""
        names = stripe_id, hashed(stripe_id)
        plain, erased = (name.encode() for name in names)
        return [
            (account, grant)
            for account in accounts
            if plain in (lines := self._values.get(account, b"")) or erased in lines
            for grant, payment in self.of(account).items()
            if payment.stripe_id in names
        ]

    def add(self, account: int, change: PaymentChange, offset: int) -> None:
        """Apply an event of the record at `offset`."""
        self._change(account, self._values.get(account, b"") + _encode([change]), offset)

    def erase_ids(self, account: int, offset: int) -> None:
        """Replace Stripe's ids in an erased account's payments with their hashes."""
        if lines := self._values.get(account):
            erased = (
                one._replace(
                    payment=one.payment._replace(stripe_id=(name := one.payment.stripe_id) and hashed(name))
                )
                for one in _decode(lines)
            )
            self._change(account, _encode(erased), offset)
