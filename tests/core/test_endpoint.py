"""An `Endpoint` is a value that can be copied and sent to another process."""

import copy
import pickle  # noqa: TID251  # what multiprocessing does with arguments; nothing of a peer is read

import pytest

from rpcfw import Endpoint
from rpcfw.registry import Registration

ENDPOINTS = [
    Endpoint("tcp", "127.0.0.1", 7000),
    Endpoint.parse("tls://[::1]:7443?weight=3&zone=a&ca=ca.pem"),
    Endpoint.parse("unix:///run/my shop.sock?protocol=grpc").transport,
]


@pytest.mark.parametrize("clone", [copy.deepcopy, lambda value: pickle.loads(pickle.dumps(value))])
@pytest.mark.parametrize("endpoint", ENDPOINTS, ids=str)
def test_a_copy_has_all_fields_and_labels(endpoint, clone):
    assert clone(endpoint) == endpoint
    assert clone(endpoint).labels == endpoint.labels
    assert clone(Registration("shop.Orders", endpoint)) == Registration("shop.Orders", endpoint)
