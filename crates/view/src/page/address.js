// Changes the page's address. Browsers refuse that for a while after many changes in a row, as when
// an arrow key is held: some silently, some with an error. So the latest change is tried until it holds.
// @ts-check

const RETRY_MS = 200;

let shown = "", timer = 0;

/** The part from `#` on that names the moment shown. The browser's may lag. @type {() => string} */
export const here = () => shown;

/** @type {(to: string, write: () => void) => void} */
function insist(to, write) {
  const from = location.hash;
  clearTimeout(timer);
  try { write(); } catch { /* It is tried again. */ }
  const isRefused = location.hash === from && from !== new URL(to, location.href).hash;
  // The reader may go elsewhere meanwhile.
  if (isRefused) timer = setTimeout(() => location.hash === from && insist(to, write), RETRY_MS);
}

/** Opens another address, as a link does. @type {(hash: string) => void} */
export const visit = hash => insist(hash, () => (location.hash = hash));

/** Makes the address name what is shown. @type {(hash: string) => void} */
export function rewrite(hash) {
  shown = new URL(hash, location.href).hash;
  insist(hash, () => history.replaceState(null, "", hash));
}

// The browser would drop a link within the page for good.
addEventListener("click", event => {
  const link = event.target instanceof Element && event.target.closest('a[href^="#"]');
  if (!link || event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
  event.preventDefault();
  visit(link.getAttribute("href") ?? "");
});
