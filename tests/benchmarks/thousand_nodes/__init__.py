"""The scale test: one real node publishes for a thousand simulated ones."""
