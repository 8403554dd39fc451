"""Messages about money that buys credits: recharges, the grants of a payment, and the roll-forward."""
