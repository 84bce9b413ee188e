# A proposer: synod-view judge proposer -- python3 proposer.py
# `synod-view judge --help` explains the lines and the rules.
import json
import sys


def send(type, **fields):
    print(json.dumps({"type": type, **fields}), flush=type == "done")


# You send: send("save", state=str(mine)), send("prepare", ballot=),
# send("accept", ballot=, value=), send("chosen", value=)
for line in sys.stdin:
    message = json.loads(line)
    kind, ballot = message["type"], message.get("ballot")
    if kind == "start":
        me, acceptors = message["id"], message["acceptors"]
        mine = int(message["state"] or me - 2)  # Your last proposal number. The next is 2 higher.
        phase, heard, highest, value = 0, set(), 0, ""
    elif kind == "propose":  # with message["value"]
        # Gap: save a new proposal number of your own, and send prepare (Phase 1a).
        mine += 2
        phase, heard, highest, value = 1, set(), 0, message["value"]
        send("save", state=str(mine))
        send("prepare", ballot=mine)
    elif kind == "promise":  # with "from", "voted" and "value"
        # Gap: with a majority of promises, send accept (Phase 2a). For which value?
        if phase == 1 and ballot == mine:
            heard.add(message["from"])
            if message["voted"] > highest:
                highest, value = message["voted"], message["value"]
            if len(heard) > acceptors // 2:
                phase, heard = 2, set()
                send("accept", ballot=mine, value=value)
    elif kind == "accepted":  # with "from"
        # Gap: once a majority has accepted, say chosen.
        if phase == 2 and ballot == mine:
            heard.add(message["from"])
            if 2 * len(heard) > acceptors:
                send("chosen", value=value)
    send("done")
