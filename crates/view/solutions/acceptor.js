// An acceptor: synod-view judge acceptor -- node acceptor.js
// `synod-view judge --help` explains the lines and the rules.
const send = (type, fields) => console.log(JSON.stringify({ type, ...fields }));
const save = () => send("save", { state: JSON.stringify([promised, voted, value]) });
let promised, voted, value;

// You send: save(), send("promise", { ballot, voted, value }),
// send("accepted", { ballot }), send("refuse", { ballot, promised })
require("readline").createInterface({ input: process.stdin }).on("line", line => {
  const message = JSON.parse(line), { type, ballot } = message;
  if (type === "start") {
    [promised, voted, value] = JSON.parse(message.state || '[0, 0, ""]');
  } else if (type === "prepare") {
    // Gap: promise and report what you have accepted, or refuse (Phase 1b).
    if (ballot > promised) {
      promised = ballot;
      save();
      send("promise", { ballot, voted, value });
    } else send("refuse", { ballot, promised });
  } else if (type === "accept") { // with message.value
    // Gap: accept the proposal and say accepted, or refuse (Phase 2b).
    if (ballot >= promised) {
      [promised, voted, value] = [ballot, ballot, message.value];
      save();
      send("accepted", { ballot });
    } else send("refuse", { ballot, promised });
  }
  send("done");
});
