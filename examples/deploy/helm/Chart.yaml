apiVersion: v2
name: ckptfs
description: A filesystem for training checkpoints that saves at the speed of RAM, and keeps files when a node dies
version: 0.9.0
appVersion: 0.9.0
kubeVersion: ">=1.30.0-0"
