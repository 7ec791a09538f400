"""Servers through which other products use a mount: the HyperPod gateway and the CSI plugin."""
