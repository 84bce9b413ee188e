// Keeps a copy of the site's FILES for times without a network. The network comes first, so a new
// lesson shows at once. `synod-view site` writes the list above.
const kept = () => caches.open(`synod ${registration.scope}`);

addEventListener("install", event => event.waitUntil(kept().then(cache => cache.addAll(FILES)).then(() => skipWaiting())));
addEventListener("activate", event => event.waitUntil(clients.claim()));
addEventListener("fetch", event => {
  const name = event.request.url.split(/[?#]/)[0].replace(registration.scope, "") || "index.html";
  if (!FILES.includes(name)) return;
  event.respondWith(kept().then(async cache => {
    const response = await fetch(event.request).catch(() => null);
    if (response?.ok) event.waitUntil(cache.put(name, response.clone()));
    return response ?? new Response((await cache.match(name)).body, await cache.match(name));
  }));
});
