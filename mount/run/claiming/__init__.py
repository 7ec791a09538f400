"""The second phase: a job gets its turn in the store, which other jobs may use or own."""
