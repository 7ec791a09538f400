"""What a node keeps on its disk: the state directory, with certificates, tokens and the log of etcd."""
