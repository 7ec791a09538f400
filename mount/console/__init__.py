"""The lines, tables and progress bars of all commands."""
