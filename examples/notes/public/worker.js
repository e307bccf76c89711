// Serves the page's own files from the cache when the network fails. main.tsx fills the cache.

addEventListener("fetch", (given) => {
  const event = /** @type {Event & { request: Request, respondWith(response: Promise<Response>): void }} */ (given);
  if (new URL(event.request.url).origin !== location.origin) return;

  const fromCache = async () => (await caches.match(event.request, { ignoreVary: true })) ?? Response.error();
  event.respondWith(fetch(event.request).catch(fromCache));
});
