# mypy: allow-untyped-decorators

import pytest

from lab.cluster import Cluster
from lab.network import Network

from .machines import Machines


@pytest.fixture
def machines(network: Network, cluster: Cluster) -> Machines:
    """The network comes first, so that it outlasts the nodes."""
    return Machines(cluster, network)
