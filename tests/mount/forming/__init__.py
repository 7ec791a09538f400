"""Tests of clusters that run their own etcd."""
