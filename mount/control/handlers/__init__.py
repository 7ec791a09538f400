"""One handler for each command: a function that takes the node, the request and the job."""
