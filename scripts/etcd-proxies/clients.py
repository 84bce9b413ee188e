"""etcd3gw, aetcd and gRPC's C core at a server or proxy: clients.py JSON_PORT GRPC_PORT open|logins."""

import asyncio
import importlib
import sys

# The script that runs this one installs these.
aetcd, etcd3gw, grpc, requests = map(importlib.import_module, ["aetcd", "etcd3gw", "grpc", "requests"])

LARGE = b"x" * 1_000_000
# Proxies that read HTTP cut large chunks anew, also in front of etcd.
KEEP_CHUNKS = (2379, 23795)


def watch_in_json(port: int) -> None:
    client = etcd3gw.client(host="127.0.0.1", port=port, api_path="/v3/")
    client.put("json", LARGE)
    assert client.get("json") == [LARGE]
    events, cancel = client.watch("json", start_revision=int(client.status()["header"]["revision"]) + 1)
    for value in (LARGE if port in KEEP_CHUNKS else b"first", b"next"):
        client.put("json", value)
        assert next(events)["kv"]["value"] == value
    cancel()


async def watch_quietly(port: int) -> None:
    async with aetcd.Client("127.0.0.1", port) as client:
        events = aiter(await client.watch(b"grpc"))
        await asyncio.sleep(4)
        await client.put(b"grpc", LARGE)
        assert (await anext(events)).kv.value == LARGE


def send_old_tokens(json_port: int, grpc_port: int) -> None:
    # Proxies refuse a list of endpoints themselves.
    endpoints = ",".join([f"127.0.0.1:{grpc_port}"] * (2 if grpc_port in KEEP_CHUNKS else 1))
    put = grpc.insecure_channel(f"ipv4:///{endpoints}").unary_unary("/etcdserverpb.KV/Put")
    for _ in range(20):
        url, body = f"http://127.0.0.1:{json_port}/v3/kv/put", {"key": "aw==", "value": LARGE.decode()}
        assert requests.post(url, json=body, headers={"Authorization": "old.1"}).status_code == 401
        code = put.future(b"\n\x01k\x12\xc0\x84\x3d" + LARGE, metadata=[("token", "old.1")]).code()
        assert code == grpc.StatusCode.UNAUTHENTICATED, code


if sys.argv[3] == "open":
    watch_in_json(int(sys.argv[1]))
    asyncio.run(watch_quietly(int(sys.argv[2])))
else:
    send_old_tokens(int(sys.argv[1]), int(sys.argv[2]))
