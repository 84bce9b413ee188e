# A proposer of a log: synod-view judge proposer --log -- python3 log_proposer.py
# `synod-view judge --help` explains the lines and the rules.
import json
import sys


def send(type, **fields):
    print(json.dumps({"type": type, **fields}), flush=type == "done")


def append(value):
    log.append((value, set()))
    send("accept", ballot=mine, slot=len(log), value=value)


for line in sys.stdin:
    message = json.loads(line)
    kind, ballot = message["type"], message.get("ballot")
    if kind == "start":
        majority = message["acceptors"] // 2 + 1
        mine, phase = int(message["state"] or message["id"] - 2), 0
    elif kind == "propose":
        mine += 2
        phase, heard, highest, log, wish = 1, set(), {}, [], message["value"]
        send("save", state=str(mine))
        send("prepare", ballot=mine)
    elif kind == "promise" and phase == 1 and ballot == mine:
        heard.add(message["from"])
        words = iter(message["votes"].split())
        for slot, voted, value in zip(words, words, words):
            highest[int(slot)] = max(highest.get(int(slot), (0, "")), (int(voted), value))
        if len(heard) == majority:
            phase = 2
            for slot in range(1, max(highest, default=0) + 1):
                append(highest.get(slot, (0, "nothing"))[1])
            append(wish)
    elif kind == "append" and phase == 2:
        append(message["value"])
    elif kind == "accepted" and phase == 2 and ballot == mine:
        value, voters = log[message["slot"] - 1]
        voters.add(message["from"])
        if len(voters) == majority:
            send("chosen", slot=message["slot"], value=value)
    elif kind == "refuse" and ballot == mine:
        # The next proposal number must be above that promise.
        mine, phase = message["promised"] - (message["promised"] - mine) % 2, 0
    send("done")
