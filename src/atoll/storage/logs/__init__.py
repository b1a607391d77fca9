"""Files for people and for the audit. A run can continue without them."""
