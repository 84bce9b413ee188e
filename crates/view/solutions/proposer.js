// A proposer: synod-view judge proposer -- node proposer.js
// `synod-view judge --help` explains the lines and the rules.
const send = (type, fields) => console.log(JSON.stringify({ type, ...fields }));
let acceptors, mine, phase, heard, highest, value;

// You send: send("save", { state: String(mine) }), send("prepare", { ballot }),
// send("accept", { ballot, value }), send("chosen", { value })
require("readline").createInterface({ input: process.stdin }).on("line", line => {
  const message = JSON.parse(line), { type, ballot } = message;
  if (type === "start") {
    mine = Number(message.state || message.id - 2); // Your last proposal number. The next is 2 higher.
    [acceptors, phase, heard, highest, value] = [message.acceptors, 0, new Set(), 0, ""];
  } else if (type === "propose") { // with message.value
    // Gap: save a new proposal number of your own, and send prepare (Phase 1a).
    [mine, phase, heard, highest, value] = [mine + 2, 1, new Set(), 0, message.value];
    send("save", { state: String(mine) });
    send("prepare", { ballot: mine });
  } else if (type === "promise") { // with from, voted and value
    // Gap: with a majority of promises, send accept (Phase 2a). For which value?
    if (phase === 1 && ballot === mine) {
      if (message.voted > highest) [highest, value] = [message.voted, message.value];
      if (heard.add(message.from).size > acceptors / 2) {
        [phase, heard] = [2, new Set()];
        send("accept", { ballot, value });
      }
    }
  } else if (type === "accepted") { // with from
    // Gap: once a majority has accepted, say chosen.
    if (phase === 2 && ballot === mine && heard.add(message.from).size > acceptors / 2) send("chosen", { value });
  }
  send("done");
});
