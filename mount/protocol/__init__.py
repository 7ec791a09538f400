"""The messages and the client of the control socket. They import neither trio nor the index, so commands start fast."""
