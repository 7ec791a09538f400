"""Which cluster owns the store: a node founds one, joins, waits, takes over or follows."""
