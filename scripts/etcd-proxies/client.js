// Node's etcd3 at a server or proxy: client.js PORT open|logins. Its token expires while its watch is quiet.
const assert = require("node:assert");
const { once } = require("node:events");
const { setTimeout } = require("node:timers/promises");
const { Etcd3 } = require("etcd3");

/** @param {string} port @param {boolean} logsIn */
async function main(port, logsIn) {
  const auth = logsIn ? { username: "root", password: "word" } : undefined;
  const client = new Etcd3({ hosts: `127.0.0.1:${port}`, auth });
  const watcher = await client.watch().key("node").create();
  watcher.on("disconnected", assert.ifError);
  await setTimeout(4000);
  const large = "x".repeat(1_000_000);
  const [[event]] = await Promise.all([once(watcher, "put"), client.put("node").value(large)]);
  assert(event.value.toString() === large);
  assert((await client.lock("lock").do(() => client.get("node").string())) === large);
  process.exit(0);
}

main(process.argv[2], process.argv[3] === "logins");
