"""Who may join: a new node shows a token or its access to the store, and gets a certificate."""
