"""The load for `etcd-clients.sh kubernetes`, on the API server at 127.0.0.1:6443.

deploy      makes a deployment, and removes it once its pods have a node
load FILE   changes objects until a deployment has come and gone, and notes in FILE what was acknowledged
check FILE  compares every object with that
"""
import http.client
import json
import random
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

HERE = "/api/v1/namespaces/default"
MAPS, DEPLOYMENTS = HERE + "/configmaps", "/apis/apps/v1/namespaces/default/deployments"
PODS, WRITERS, SECONDS = 200, 4, 40
own = threading.local()


def call(method, path, body=None):
    """The status and the answer. Status 0: no answer."""
    if not hasattr(own, "server"):
        own.server = http.client.HTTPSConnection("127.0.0.1", 6443, timeout=70, context=ssl._create_unverified_context())
    try:
        own.server.request(method, path, body and json.dumps(body), {"Authorization": "Bearer admin"})
        answer = own.server.getresponse()
        return answer.status, json.load(answer)
    except (OSError, http.client.HTTPException, ValueError):
        own.server.close()
        return 0, {}


def until(what, is_so):
    end = time.monotonic() + 180
    while not is_so():
        assert time.monotonic() < end, f"waited in vain for {what}"
        time.sleep(0.5)


def create(path, body):
    until(path, lambda: call("POST", path, body)[0] in (201, 409))


def items(path):
    """All objects, page by page. None if that fails."""
    found, after = [], ""
    while after is not None:
        status, page = call("GET", f"{path}?limit=500&continue={after}")
        if status != 200:
            return None
        found += page["items"]
        after = page["metadata"].get("continue") or None
    return found


def write(writer, is_over):
    """Returns the values that each object may have (None: absent), and the number of acknowledged calls."""
    may, done, draw = {}, 0, random.Random(writer)
    while not is_over.is_set():
        name, version = f"load-{writer}-{len(may)}", ""
        may[name] = [None]
        for method, value in [("POST", "made"), ("PUT", "changed"), ("DELETE", None)][: draw.randint(1, 3)]:
            body = value and {"metadata": {"name": name, "resourceVersion": version}, "data": {"value": value}}
            status, answer = call(method, MAPS if method == "POST" else f"{MAPS}/{name}", body)
            if status not in (200, 201):
                assert status in (0, 429) or status >= 500, f"{method} {name}: {answer}"
                print(method, name, answer.get("message"), file=sys.stderr)
                may[name].append(value)
                time.sleep(0.2)
                break
            may[name], done, version = [value], done + 1, answer["metadata"].get("resourceVersion")
    return may, done


def deploy():
    """Controllers make pods, the scheduler finds them a node, and the garbage collector removes them."""
    create("/api/v1/nodes", {"metadata": {"name": "node"}, "status": {"capacity": {"pods": str(2 * PODS)}}})
    # The node has no kubelet: pods must bear that, and go without waiting for one.
    pod = {"containers": [{"name": "web", "image": "web"}], "tolerations": [{"operator": "Exists"}], "terminationGracePeriodSeconds": 0}
    template = {"metadata": {"labels": {"app": "web"}}, "spec": pod}
    create(DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": {"replicas": PODS, "selector": {"matchLabels": {"app": "web"}}, "template": template}})
    until("pods on the node", lambda: sum("nodeName" in pod["spec"] for pod in items(HERE + "/pods") or []) == PODS)
    until("the deployment to go", lambda: call("DELETE", DEPLOYMENTS + "/web")[0] in (200, 404))
    until("its pods to go", are_pods_gone)


def are_pods_gone():
    """Does a kubelet's part: it ends a pod whose removal was begun, and broke off with a gateway."""
    pods = items(HERE + "/pods")
    for pod in pods or []:
        if "deletionTimestamp" in pod["metadata"]:
            call("DELETE", f"{HERE}/pods/{pod['metadata']['name']}")
    return pods == []


def load():
    may, is_over, end = {"load-large": ["v" * 1_000_000]}, threading.Event(), time.monotonic() + SECONDS
    create(MAPS, {"metadata": {"name": "load-large", "annotations": {"more": "v" * 250_000}}, "data": {"value": may["load-large"][0]}})
    with ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write, writer, is_over) for writer in range(WRITERS)]
        try:
            deploy()
            time.sleep(max(0, end - time.monotonic()))
        finally:
            is_over.set()
    for writer in writers:
        may.update(writer.result()[0])
    return may, sum(writer.result()[1] for writer in writers)


def check(may, done):
    until("a list", lambda: items(MAPS))
    there = {one["metadata"]["name"]: one["data"].get("value") for one in items(MAPS)}
    wrong = [name for name in {*may, *there} if there.get(name) not in may.get(name, [None])]
    assert done > 0 and not wrong, f"after {done} writes, these aren't as acknowledged: {wrong}"
    failed = sum(len(values) > 1 for values in may.values())
    print(f"{len(may)} objects are as {done} acknowledged writes left them ({failed} failed); {PODS} pods came and went")


if sys.argv[1] == "deploy":
    deploy()
elif sys.argv[1] == "load":
    with open(sys.argv[2], "w") as file:
        json.dump(load(), file)
else:
    with open(sys.argv[2]) as file:
        check(*json.load(file))
