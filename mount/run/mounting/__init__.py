"""The third phase: the nodes mount, and form one cluster."""
