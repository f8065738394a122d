"""Calls the example warehouse with stubs from protoc, and prints the results: ``grpcio_client.py HOST:PORT [CA]``."""

import json
import sys
from pathlib import Path

import grpc
import shop_pb2
import shop_pb2_grpc
from google.rpc import status_pb2

if sys.argv[2:]:
    channel = grpc.secure_channel(sys.argv[1], grpc.ssl_channel_credentials(Path(sys.argv[2]).read_bytes()))
else:
    channel = grpc.insecure_channel(sys.argv[1])
with channel:
    warehouse = shop_pb2_grpc.WarehouseStub(channel)
    results = {
        "unary": warehouse.GetProduct(shop_pb2.GetProductRequest(sku="tea")).stock,
        "stream": [product.sku for product in warehouse.ListProducts(shop_pb2.ListProductsRequest())],
    }
    failed = warehouse.GetProduct.future(shop_pb2.GetProductRequest(sku="milk"))
    status = status_pb2.Status.FromString(dict(failed.trailing_metadata())["grpc-status-details-bin"])
    status.details[0].Unpack(error := shop_pb2.UnknownProduct())
    print(json.dumps({**results, "error": [failed.code().name, error.sku]}))
