"""The catalog of a cluster, and its parts."""

from replicator.metadata.catalog.cluster_catalog import ClusterCatalog as ClusterCatalog
from replicator.metadata.catalog.name_reader import CACHE_S as CACHE_S
from replicator.metadata.catalog.name_reader import MAX_KEPT_NAMES as MAX_KEPT_NAMES
