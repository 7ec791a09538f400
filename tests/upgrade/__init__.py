"""Upgrades from each release. docs/internals/formats.md says how to record a release."""
