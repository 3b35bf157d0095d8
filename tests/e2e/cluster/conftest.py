# mypy: allow-untyped-decorators

import pytest

from lab.cluster import Cluster
from lab.network import Network

from .site import Site


@pytest.fixture
def site(network: Network, cluster: Cluster) -> Site:
    """The network comes first, so that it outlasts the nodes."""
    return Site(cluster, network)
