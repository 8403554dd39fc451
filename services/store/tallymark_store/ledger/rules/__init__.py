"""The rules of subscriptions and allowances, as pure functions that know no log, no row and no offset."""
