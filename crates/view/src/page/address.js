// Changes the page's address. Browsers refuse that for a while after many changes in a row, as when
// an arrow key is held: some silently, some with an error. So the latest change is tried until it holds.
// @ts-check

const RETRY_MS = 200;

/** The latest change. It is void once the address isn't `from`: it was made, or the reader went elsewhere. */
let change = { from: "", to: "" }, timer = 0;

/** The address's part from `#` on, as it is or is about to be. @type {() => string} */
export const here = () => (location.hash === change.from ? change.to : location.hash);

/** @type {(to: string, write: () => void) => void} */
function insist(to, write) {
  const from = location.hash;
  clearTimeout(timer);
  try { write(); } catch { /* It is tried again. */ }
  const isRefused = location.hash === from && from !== new URL(to, location.href).hash;
  change = { from, to: isRefused ? to : from };
  if (isRefused) timer = setTimeout(() => location.hash === from && insist(to, write), RETRY_MS);
}

/** Opens another address, as a link does. @type {(hash: string) => void} */
export const visit = hash => insist(hash, () => (location.hash = hash));

/** Makes the address name what is shown. @type {(hash: string) => void} */
export const rewrite = hash => insist(hash, () => history.replaceState(null, "", hash));
