/** Carries out what a scenario asks of its rig. */

import type { Control, Setup } from "../scenarios/rig.js";
import type { Servers } from "./cluster.js";
import { Proxy } from "./proxy.js";

let scenarios = 0;

/** Runs one scenario with a collection of its own, and afterwards repairs the cluster. */
export async function withControl(
  servers: Servers,
  report: (text: string) => void,
  scenario: (setup: Setup, control: Control) => Promise<void>,
): Promise<void> {
  const proxies = new Map<string, Proxy>();
  const harmed = new Set<number>();
  const proxy = (url: string) => {
    const found = proxies.get(url);
    if (!found) throw new Error(`${url} is no proxy`);
    return found;
  };
  const harm = (url: string) => {
    harmed.add(servers.urls.indexOf(url));
    return servers.urls.indexOf(url);
  };
  const kill = (url: string) => servers.kill(harm(url));
  // From a page, every request to the rig is asynchronous.
  const done = (action: () => void) => Promise.resolve().then(action);
  const control: Control = {
    kill,
    freeze: (url) => done(() => servers.freeze(harm(url))),
    delayReplication: (ms) => done(() => void (servers.links.delayMs = ms)),
    revive: (...urls) => servers.revive(urls.map((url) => servers.urls.indexOf(url))),
    proxy: async (...upstreams) => {
      const created = new Proxy(upstreams, kill);
      const url = await created.listen();
      proxies.set(url, created);
      return url;
    },
    redirect: (url, ...upstreams) => done(() => void (proxy(url).upstreams = upstreams)),
    fault: (url, fault) => done(() => void (proxy(url).fault = fault)),
    cutFeeds: (url) => done(() => proxy(url).cutFeeds()),
    seen: (url) => Promise.resolve(proxy(url).seen.splice(0)),
    report: (text) => done(() => report(text)),
  };
  try {
    await scenario({ urls: servers.urls as Setup["urls"], token: servers.token, name: `s${++scenarios}` }, control);
  } finally {
    servers.links.delayMs = 0;
    for (const each of proxies.values()) each.close();
    if (harmed.size > 0) await servers.revive([0, 1, 2]);
  }
}
