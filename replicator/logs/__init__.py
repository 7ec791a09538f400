"""Replicas of logs, which grow while they are copied."""
