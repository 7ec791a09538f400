"""Upgrades from each release. docs/formats.md says how to record a release."""
