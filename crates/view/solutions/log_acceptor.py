# An acceptor of a log: synod-view judge acceptor --log -- python3 log_acceptor.py
# `synod-view judge --help` explains the lines and the rules.
import json
import sys


def send(type, **fields):
    print(json.dumps({"type": type, **fields}), flush=type == "done")


for line in sys.stdin:
    message = json.loads(line)
    kind, ballot = message["type"], message.get("ballot")
    if kind == "start":
        promised, votes = json.loads(message["state"] or "[0, {}]")
    elif ballot < promised:
        send("refuse", ballot=ballot, promised=promised)
    elif kind == "prepare":
        promised = ballot
        send("save", state=json.dumps([promised, votes]))
        send("promise", ballot=ballot, votes=" ".join(votes.values()))
    elif kind == "accept":
        promised, slot = ballot, message["slot"]
        votes[str(slot)] = f"{slot} {ballot} {message['value']}"
        send("save", state=json.dumps([promised, votes]))
        send("accepted", ballot=ballot, slot=slot)
    send("done")
