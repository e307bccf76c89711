/** The links from one browser to the servers, which a test can break. */

import type { Fault } from "../scenarios/rig.js";
import { isWriting, Proxy } from "./proxy.js";

export class Network {
  readonly proxies: Proxy[] = [];
  readonly urls: string[] = [];

  async link(server: string): Promise<void> {
    const proxy = new Proxy([server], () => Promise.resolve());
    this.proxies.push(proxy);
    this.urls.push(await proxy.listen());
  }

  disconnect(): void {
    for (const proxy of this.proxies) {
      proxy.fault = { isDown: true };
      proxy.cutFeeds();
    }
  }

  /** Gives each link its fault, and repairs the others. */
  setFaults(...faults: Fault[]): void {
    for (const [index, proxy] of this.proxies.entries()) proxy.fault = faults[index] ?? {};
  }

  /** How many writes the browser has attempted. */
  get writes(): number {
    return this.proxies.flatMap(({ seen }) => seen).filter(isWriting).length;
  }

  /** Adds up a figure of all links. */
  total(figure: "feedBytes" | "openFeeds"): number {
    return this.proxies.reduce((sum, proxy) => sum + proxy[figure], 0);
  }

  closeLinks(): void {
    for (const proxy of this.proxies) proxy.close();
  }
}
