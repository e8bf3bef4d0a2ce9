"""Repeats calls until it is killed, and prints each outcome. See test_overload.py."""

import os
import sys
import time
from collections.abc import Callable
from itertools import count
from threading import Thread

import grpc
from pymilvus import MilvusClient, MilvusException

TIMEOUT_S = 0.5
KEYS = count(1)


def has(client: MilvusClient) -> str:
    return str(client.has_collection("items", timeout=TIMEOUT_S)).lower()


def search(client: MilvusClient) -> int:
    return sum(map(len, client.search("items", [[1, 2]], limit=10, timeout=TIMEOUT_S)))


def iterate(client: MilvusClient) -> int:
    pages = client.query_iterator("items", batch_size=50, output_fields=["id"], timeout=TIMEOUT_S)
    return sum(iter(lambda: len(pages.next()), 0))


def insert(client: MilvusClient) -> int:
    key = next(KEYS)
    client.insert("written", [{"id": key, "vector": [1, 2]}], timeout=TIMEOUT_S)
    return key


def repeat(call: Callable[[MilvusClient], object], client: MilvusClient) -> None:
    while True:
        try:
            outcome = call(client)
        except MilvusException, grpc.RpcError:
            outcome = "error"
        os.write(1, f"outcome {call.__name__} {outcome}\n".encode())
        time.sleep(0.01)


if __name__ == "__main__":
    shared_client = MilvusClient(f"http://{sys.argv[1]}")
    for function in (has, search, iterate, insert) * 2:
        Thread(target=repeat, args=(function, shared_client)).start()
