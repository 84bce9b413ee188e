# An acceptor: synod-view judge acceptor -- python3 acceptor.py
# `synod-view judge --help` explains the lines and the rules.
import json
import sys


def send(type, **fields):
    print(json.dumps({"type": type, **fields}), flush=type == "done")


def save():
    send("save", state=json.dumps([promised, voted, value]))


# You send: save(), send("promise", ballot=, voted=, value=),
# send("accepted", ballot=), send("refuse", ballot=, promised=)
for line in sys.stdin:
    message = json.loads(line)
    kind, ballot = message["type"], message.get("ballot")
    if kind == "start":
        promised, voted, value = json.loads(message["state"] or '[0, 0, ""]')
    elif kind == "prepare":
        # Gap: promise and report what you have accepted, or refuse (Phase 1b).
        if ballot >= promised:
            promised = ballot
            save()
            send("promise", ballot=ballot, voted=voted, value=value)
        else:
            send("refuse", ballot=ballot, promised=promised)
    elif kind == "accept":  # with message["value"]
        # Gap: accept the proposal and say accepted, or refuse (Phase 2b).
        if ballot < promised:
            send("refuse", ballot=ballot, promised=promised)
        else:
            promised, voted, value = ballot, ballot, message["value"]
            save()
            send("accepted", ballot=ballot)
    send("done")
