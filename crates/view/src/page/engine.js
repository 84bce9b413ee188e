// Who answers the page's questions: the server, or the same code as WebAssembly.
// @ts-check

export const contents = await (await fetch("contents")).json();

/** What the server wants to see before it tells of a live cluster. */
export const token = `?token=${encodeURIComponent(new URLSearchParams(location.search).get("token") ?? "")}`;

let roles;

async function load() {
  const module = await WebAssembly.compile(await (await fetch("synod_view.wasm")).arrayBuffer()), imports = {};
  // Its imports only describe the exports to a tool that isn't needed here.
  for (const { module: from, name } of WebAssembly.Module.imports(module)) (imports[from] ??= {})[name] = () => { throw new Error(`${name} was called`); };
  return (await WebAssembly.instantiate(module, imports)).exports;
}

async function askHere(question) {
  const { memory, buffer, answer } = await (roles ??= load()), bytes = new TextEncoder().encode(question);
  // The memory may move in each call.
  const view = length => { const at = buffer(length); return new Uint8Array(memory.buffer, at, length); };
  view(bytes.length).set(bytes);
  return JSON.parse(new TextDecoder().decode(view(answer())));
}

async function askServer(body) {
  const response = await fetch("play", { method: "POST", body });
  return response.ok ? { Ok: await response.json() } : { Err: await response.text() };
}

/** The answer to a question; or it throws what is wrong. */
export async function ask(question) {
  const { Ok, Err } = await (contents.alone ? askHere : askServer)(JSON.stringify(question)).catch(error => {
    roles = undefined;
    return { Err: contents.alone ? `This scenario can't be played: ${error.message}` : "synod-view isn't responding. Start it again." };
  });
  if (!Ok) throw new Error(Err);
  return Ok;
}

const through = (part, stream) => new Response(new Blob([part]).stream().pipeThrough(stream));

/** A text as one word of an address. */
export async function pack(text) {
  const bytes = new Uint8Array(await through(text, new CompressionStream("deflate")).arrayBuffer());
  return "@" + btoa(Array.from(bytes, byte => String.fromCharCode(byte)).join("")).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export async function unpack(word) {
  try {
    const bytes = Uint8Array.from(atob(word.slice(1).replaceAll("-", "+").replaceAll("_", "/")), letter => letter.charCodeAt(0));
    return await through(bytes, new DecompressionStream("deflate")).text();
  } catch {
    throw new Error("This address is invalid. Check that you copied all of it.");
  }
}

// Browsers allow this on https and on localhost. Elsewhere the page works while it stays open.
if (contents.alone) navigator.serviceWorker?.register("offline.js").catch(() => {});
